# shellcheck shell=bash
# The build cache, package installation, and the build that the steps share. Sourced by the scripts.

export PHALANX_CACHE=${PHALANX_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/phalanx}
PHALANX_CACHE=$(realpath --canonicalize-missing "$PHALANX_CACHE")
# The tools that Debian lacks.
readonly tools=$PHALANX_CACHE/tools
export PATH="$tools/nextest/bin:${CARGO_HOME:-$HOME/.cargo}/bin:$PATH:$tools/bin"
# Either would make the steps test something other than what they have built.
unset CARGO_TARGET_DIR PHALANX_PROGRAM

# Copies of the built programs. Running them takes no cargo lock, so a step does not wait for a build in the background.
readonly programs=$PWD/target/ci/bin
# The controller's dependencies would change the features of others, which `cargo test` has built.
readonly workspace=(--workspace --exclude phalanx-kubernetes)
# cargo never deletes outdated artifacts. A complete target directory is a fraction of this.
readonly MAX_TARGET_GIB=25

# prepare_host SCRIPT
prepare_host() {
    if ((EUID != 0)); then
        echo "$1 installs packages and creates network namespaces: run it as root" >&2
        exit 2
    fi
    apt-get update -qq
}

# enter_cache SCRIPT ARGUMENT...: copies the checkout into the cache and continues there.
#
# cargo decides what to rebuild by modification times, and tests embed the workspace's path, so two clones cannot safely
# share a target directory. The copy has a fixed path. rsync compares contents and gives the current time to exactly the
# files that differ, so cargo rebuilds what changed, however old or new the checkout's files are.
enter_cache() {
    local copy=$PHALANX_CACHE/checkout script status=0
    [[ $(pwd -P) != "$copy" ]] || return 0
    prepare_host "$1"
    install_packages procps rsync
    mkdir -p "$copy/target"
    exec 9>"$copy.lock"
    flock --nonblock 9 || { echo "Waiting for another run that uses $copy." && flock 9; }

    (($(du --summarize --block-size=1G "$copy/target" | cut -f 1) <= MAX_TARGET_GIB)) || rm -rf "$copy/target"
    rsync --recursive --links --perms --checksum --delete --exclude=/.git --exclude=target/ --filter=':- .gitignore' ./ "$copy/"
    # The upgrade test reads the previous release from the checkout's history.
    echo "gitdir: $(git rev-parse --absolute-git-dir)" >"$copy/.git"
    # This process holds the lock, which a step's leftovers must not inherit. It passes an interruption on.
    (trap - INT QUIT && exec bash "$copy/$1" "${@:2}") 9>&- &
    script=$!
    trap 'kill "$script"; wait "$script"; exit 130' INT TERM HUP
    wait "$script" || status=$?
    exit "$status"
}

# install_packages PACKAGE...: installs those that are missing.
install_packages() {
    local package missing=()
    for package; do
        [[ $(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
    done
    ((${#missing[@]} > 0)) || return 0
    echo "installing ${missing[*]}"
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends -o DPkg::Lock::Timeout=600 "${missing[@]}" >/dev/null
}

# Installs cargo-nextest, unless there is one of a version that .config/nextest.toml accepts.
install_nextest() {
    ! cargo nextest show-config version &>/dev/null || return 0
    rm -rf "$tools/nextest"
    if ! micromamba create --yes --quiet --prefix "$tools/nextest" --override-channels --channel conda-forge \
        'cargo-nextest>=0.9.132'; then
        echo "micromamba did not install cargo-nextest, so cargo builds it"
        cargo install cargo-nextest --quiet --locked --debug --version 0.9.143 --root "$tools/nextest"
    fi
}

# Builds the programs and the integration tests. After `cargo test`, only the integration tests are left to compile.
step_build() {
    local executable name tests=("${workspace[@]}" --locked --test netns --test kernels --test kubernetes)
    install_packages build-essential jq
    install_nextest
    rm -rf "$programs"
    mkdir -p "$programs"
    cargo build "${tests[@]}" --bins --example trials --example kubernetes_scale \
        --message-format=json-render-diagnostics |
        jq --raw-output 'select(.executable) | "\(.target.name) \(.executable)"' |
        while read -r name executable; do cp "$executable" "$programs/$name"; done
    # The Kubernetes tests look for this program one directory above their own, where cargo puts it.
    ln -sf "$programs/kubernetes-pod" "$programs/.."
    cargo metadata --locked --format-version 1 >"$programs/cargo.json"
    cargo nextest list "${tests[@]}" --list-type binaries-only --message-format json >"$programs/binaries.json"
}

# guest_tests KERNEL [FILTER]...
guest_tests() {
    PHALANX_PROGRAM=${PHALANX_PROGRAM:-$programs/phalanx} PHALANX_GUEST_TESTS=$programs/kernels integration/guest/test "$@"
}

# require_tests COMMAND...: also fails if the command's filter matched no test, which libtest reports as success.
require_tests() {
    local output
    output=$(mktemp --tmpdir="$programs" output.XXXXXX)
    "$@" | tee "$output"
    grep -q '^test result: ok\. [1-9]' "$output" || { echo "no test ran" && return 1; }
}
