# Publishes the folder of `cargo xtask release` for a tag such as v1.2.3.
#
# THIS WORKFLOW HAS NEVER RUN. Only actionlint has checked it (`.ci/release workflow`).
# It runs no tests: pass `.ci/run`, `.ci/full`, `.ci/soak` and `.ci/release` before you tag. See docs/contributing/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-latest
    # Debian 12 determines the oldest glibc that runs the programs, and supplies the image's base.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross rpm gh
          rustup target add aarch64-unknown-linux-gnu
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Build
        run: cargo xtask release --tag "$GITHUB_REF_NAME"
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." target/dist/*
