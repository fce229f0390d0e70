# shellcheck shell=bash
# Reads gate-tests.txt and areas.txt, which assign the tests of `integration` to steps, and runs the gate's tests.
# Sourced by `run` and `full`.
# shellcheck disable=SC2154 # workspace.sh sets `programs`.

readonly TEST_PROGRAMS=(netns kernels kubernetes)

# Prints the lines of a list, without comments.
entries() { sed 's/#.*//; /^\s*$/d' ".ci/$1.txt"; }

# Extracts the names from the output of libtest's --list.
test_names() { sed -n 's/: test$//p'; }

tests_of() { "$programs/$1" --list | test_names; }

# areas PROGRAM
areas() { entries areas | awk -v program="$1" '$1 == program && !seen[$2]++ { print $2 }'; }

# area_prefixes PROGRAM: prints lines of `AREA PREFIX`.
area_prefixes() { entries areas | awk -v program="$1" '$1 == program { for (i = 3; i <= NF; i++) print $2, $i }'; }

gate_prefixes() { entries gate-tests | awk '{ print "gate", $NF }'; }

# assign PROGRAM: reads lines of `LABEL PREFIX`, and prints `LABEL TEST` for each of the program's tests that matches one.
# A prefix that ends with `::` matches all tests of a module, and any other matches one test. The longest one wins.
assign() {
    awk 'FILENAME == "/dev/stdin" { label[$2] = $1; next }
        {
            name = $0
            while (name != "" && !(name in label)) sub(/[^:]+(::)?$/, "", name)
            if (name != "") print label[name], $0
        }' /dev/stdin <(tests_of "$1")
}

# area_tests PROGRAM AREA
area_tests() { area_prefixes "$1" | assign "$1" | awk -v area="$2" '$1 == area { print $2 }'; }

gate_tests() { gate_prefixes | assign netns | cut -d ' ' -f 2; }

# Runs two tests at a time, each in a process of its own. In a shared process, a child that one test starts would keep the
# other test's closed sockets open until its exec.
run_gate_tests() {
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    gate_tests | xargs --max-procs=2 --max-args=1 bash -c '
        if output=$("$0" --exact "${1:?no test is listed}" 2>&1) && [[ $output == *"test result: ok. 1 passed"* ]]; then
            echo "test $1 ... ok"
        else
            printf "%s\ntest %s ... FAILED\n" "$output" "$1"
            exit 1
        fi' "$programs/netns"
}

# Reads the names of the unit tests that steps run. Fails if a test belongs to no step, or if a list names no test.
check_test_lists() {
    local run program problems
    run=$(
        cat
        gate_tests
        for program in "${TEST_PROGRAMS[@]}"; do
            area_prefixes "$program" | assign "$program" | cut -d ' ' -f 2
        done
    )
    problems=$(
        gate_prefixes | unmatched_prefixes netns gate-tests
        for program in "${TEST_PROGRAMS[@]}"; do
            area_prefixes "$program" | unmatched_prefixes "$program" areas
            tests_of "$program" | { grep -vxFf <(echo "$run") || true; } |
                sed "s|.*|the $program test & is in no step: add it to .ci/areas.txt|"
        done
        # The source also has the tests that no step compiles, such as those behind a feature.
        test_functions | awk 'NR == FNR { sub(/.*::/, ""); run[$0]; next }
            !($2 in run) { print $1 ": no step runs the test " $2 }' <(echo "$run") -
        for program in packaging/tests/*; do
            grep --quiet --word-regexp "$program" .ci/full || echo "no step of .ci/full runs $program"
        done
    )
    [[ -z $problems ]] || { echo "$problems" && return 1; }
    echo "Each test belongs to a step."
}

# unmatched_prefixes PROGRAM LIST: reads lines of `LABEL PREFIX`, and reports those that select no test.
unmatched_prefixes() {
    local prefixes
    prefixes=$(cut -d ' ' -f 2)
    grep -vxFf <(awk '{ print $1, $1 }' <<<"$prefixes" | assign "$1" | cut -d ' ' -f 1) <<<"$prefixes" |
        sed "/^$/d; s|.*|.ci/$2.txt: & selects no $1 test|" || true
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
