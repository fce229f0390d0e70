# shellcheck shell=bash
# Queries the profiles of .config/nextest.toml, which assign the tests of `integration` to steps. Sourced by the scripts.
# shellcheck disable=SC2154 # workspace.sh sets `programs`.

# nextest COMMAND [OPTION]...: with the files of the step `build`, nextest does not run cargo, which would wait for a build in
# the background.
nextest() {
    cargo nextest "$1" --cargo-metadata "$programs/cargo.json" --binaries-metadata "$programs/binaries.json" "${@:2}"
}

# Prints the profiles that select tests.
profiles() { sed -n 's/^\[profile\.\([a-z0-9-]*\)\]$/\1/p' .config/nextest.toml | grep -vx default; }

# profile_tests PROFILE: prints `PROGRAM TEST` for each of its tests. The profile `default` has all tests.
profile_tests() { nextest list --profile "$1" --message-format oneline; }

# test_modules BINARY: prints the modules of `kernels` or `kubernetes` that have tests. Each is a step of `.ci/release`.
test_modules() {
    grep --recursive --files-with-matches --fixed-strings '#[test]' "integration/tests/$1" | cut -d / -f 4 | sed 's/\.rs$//' | sort -u
}

# module_tests BINARY MODULE: prints `PROGRAM TEST` for each of its tests.
module_tests() { nextest list --filterset "binary($1) & test(/^$2::/)" --message-format oneline; }

# Reads the names of the unit tests that steps run. Fails if a test belongs to no step, or if a pattern matches no test.
check_test_lists() {
    local unit all assigned profile binary module pattern program problems
    unit=$(cat)
    all=$(profile_tests default)
    assigned=$(
        for profile in $(profiles); do profile_tests "$profile"; done
        for binary in kernels kubernetes; do
            for module in $(test_modules "$binary"); do module_tests "$binary" "$module"; done
        done
    )
    problems=$(
        grep -vxFf <(echo "$assigned") <<<"$all" | sed 's|$| is in no step: add it to a profile in .config/nextest.toml|'
        grep -v '^#' .config/nextest.toml | grep -oP 'test\(/\K.*?(?=/\))' | while read -r pattern; do
            cut -d ' ' -f 2 <<<"$all" | grep -E "$pattern" >/dev/null || echo ".config/nextest.toml: $pattern matches no test"
        done
        # The source also has the tests that no step compiles, such as those behind a feature.
        test_functions | awk 'NR == FNR { sub(/.*(::| )/, ""); run[$0]; next }
            !($2 in run) { print $1 ": no step runs the test " $2 }' <(printf '%s\n' "$unit" "$all") -
        for program in packaging/tests/*; do
            grep --quiet --word-regexp "$program" .ci/release || echo "no step of .ci/release runs $program"
        done
        for profile in $(profiles); do
            grep --quiet --extended-regexp "^[^#]*(--profile|namespace_tests [^ ]+) $profile( |;|\$)" .ci/{run,full,soak,release} ||
                echo "no step runs the profile $profile"
        done
    )
    [[ -z $problems ]] || { echo "$problems" && return 1; }
    echo "Each test belongs to a step."
}

# Prints `FILE NAME` for each function with the attribute `test`.
test_functions() {
    # shellcheck disable=SC2016 # The variables are awk's.
    find . -name target -prune -o -name '*.rs' -print0 | xargs -0 awk '
        /^[ \t]*#\[(tokio::)?test[](]/ { is_test = 1; next }
        is_test && match($0, /fn [$a-z0-9_]+/) {
            is_test = 0
            name = substr($0, RSTART + 3, RLENGTH - 3)
            if (name !~ /^\$/) print FILENAME, name
        }'
}
