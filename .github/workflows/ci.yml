# Runs the gate, `.ci/run`, and cargo-deny for each pull request and each push to main.
#
# THIS WORKFLOW HAS NEVER RUN ON GITHUB. Only actionlint has checked it (`.ci/release workflow`).
name: CI

on:
  pull_request:
  push:
    branches: [main]
  # A new advisory can affect dependencies that have not changed.
  schedule:
    - cron: "17 5 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The gate needs root on Debian 12. The version is `rust-version` of Cargo.toml, because a newer clippy has new lints.
      image: rust:1.95-bookworm
      # The namespace tests create network namespaces, load XDP programs, and need an init that reaps orphaned processes.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Without this, the gate would build cargo-nextest from source.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Run the gate
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run

  # The gate checks licences and sources offline. Advisories need the RustSec database.
  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --all-features --locked
          command: check
          command-arguments: advisories bans licenses sources
