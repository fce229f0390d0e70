# shellcheck shell=bash
# Runs named steps, some of them in the background, and reports their results and times. Sourced by the scripts.
#
# The step `some-name` is the function `step_some_name`. It runs at most once per start of the script, and a failure does not
# stop the other steps. `.ci/test-steps` tests this file.

# The state of this start: a directory for each step that has begun.
readonly logs=target/ci/logs
# The seconds after which a step is ended. The time that it spends in `needs` does not count.
readonly STEP_LIMIT=${PHALANX_STEP_LIMIT:-1800}
# A background step only gets the CPU time that the foreground leaves, so its limit is this many times as long.
readonly BACKGROUND_SLOWDOWN=4
# The seconds that an ended step's processes have to clean up, before they are killed.
readonly CLEANUP_SECONDS=10

# Each step's last result and output. `resume_from` makes them outlast the script.
results=target/ci/logs/.results
# The steps that the script was asked to run.
planned=()
# What the steps test, for the table.
sources=-

# resume_from DIRECTORY SOURCES: stores the results there, and skips the steps that it lists as passed.
resume_from() { results=$1 sources=$2; }

# forget_results STEP...
forget_results() {
    local name
    for name; do rm -f "$results/$name"; done
}

all_steps() { compgen -A function step_ | sed 's/^step_//; s/_/-/g'; }

# select_steps ARGUMENT...: prints the step with each name. An argument that is no step is an area, and selects all steps that
# have it as a part of their name: `bgp` selects `netns-bgp`, and `guest-6.1` selects `guest-6.1-failover`.
select_steps() {
    local argument
    for argument; do
        all_steps | grep --fixed-strings --line-regexp -- "$argument" ||
            all_steps | awk -v area="-$argument-" 'index("-" $0 "-", area) { print; found = 1 } END { exit !found }' ||
            { echo "$argument is neither a step nor an area. The steps are: $(all_steps | xargs)" >&2 && return 2; }
    done
}

# begin_steps STEP...: starts a new set of logs. The table at the end lists these steps, also if they never began.
begin_steps() {
    planned=("$@")
    rm -rf "$logs"
    mkdir -p "$logs" "$results"
    touch "$logs/order"
    trap interrupt INT TERM HUP
}

# foreground STEP...: runs the steps that have not passed yet in order, and shows their output as it comes.
foreground() {
    local name
    for name; do
        has_passed "$name" || prepare "$name"
    done
}

# prepare STEP...: like `foreground`, but also repeats a step that passed in an earlier start.
prepare() {
    local name
    for name; do
        claim "$name" || continue
        touch "$logs/$name/shown" "$logs/$name/output"
        execute "$name" >>"$logs/$name/output" &
        # bash delays traps while a command runs in the foreground, but not during `wait`.
        tail --lines=+1 --follow --sleep-interval=0.1 --pid=$! "$logs/$name/output" &
        wait $!
    done
}

# alongside STEP...: a worker runs these steps beside the foreground, at the same priority.
alongside() { work_through "$@" >/dev/null & }

# background STEP...: two workers run these steps at idle priority, so they only use the CPU time that the other steps leave
# and do not delay their timers.
background() {
    for _ in 1 2; do
        (
            worker=$BASHPID
            renice --priority 19 --pid "$worker"
            chrt --idle --pid 0 "$worker"
            slowdown=$BACKGROUND_SLOWDOWN work_through "$@"
        ) >/dev/null &
    done
}

# work_through STEP...: runs the steps that have neither passed nor begun, in order. `end_steps` shows their output.
work_through() {
    local name
    for name; do
        if ! has_passed "$name" && claim "$name"; then
            execute "$name" >"$logs/$name/output"
        fi
    done
}

# needs STEP...: at the beginning of a step, runs or awaits other steps, and fails if one of them failed. It also repeats a
# step that passed in an earlier start, because what that step built or installed may be gone.
needs() {
    local name
    echo waiting >"$logs/$current_step/started"
    for name; do
        if claim "$name"; then
            execute "$name" >"$logs/$name/output"
        fi
        until [[ -s $logs/$name/result ]]; do sleep 0.2; done
        if [[ $(<"$logs/$name/result") != ok ]]; then
            echo "not run, because the step $name failed"
            return 1
        fi
    done
    echo "$EPOCHSECONDS" >"$logs/$current_step/started"
}

# Waits for the background, prints the table, and exits with status 1 unless all steps have passed.
end_steps() {
    local name
    [[ -z $(jobs -rp) ]] || echo "Waiting for the background steps; their output is in $PWD/$logs."
    wait
    while read -r name; do
        [[ -e $logs/$name/shown ]] || cat "$logs/$name/output"
    done <"$logs/order"
    print_table || exit 1
    exit 0
}

interrupt() {
    trap '' INT TERM HUP
    stop_descendants $$
    print_table || true
    exit 130
}

# Fails unless all steps have passed.
print_table() {
    local name result seconds tested total=0 failed=0
    printf '\n=== summary\n'
    row step result time sources
    while read -r name; do
        result='not run' seconds=0 tested=
        [[ ! -s $results/$name ]] || read -r result seconds tested <"$results/$name"
        [[ $result == ok ]] || failed=1
        total=$((total + seconds))
        row "$name" "$result" "$(minutes "$seconds")" "$tested"
    done < <(printf '%s\n' "${planned[@]}" | cat - "$logs/order" | awk 'NF && !seen[$0]++')
    row 'all steps' '' "$(minutes "$total")" ''
    row 'this start' '' "$(minutes "$SECONDS")" ''
    echo "The steps' output is in $(realpath "$results")."
    return "$failed"
}

row() { printf '%-34s %-8s %6s  %s\n' "$@"; }

# Succeeds for exactly one caller per step, because mkdir is atomic.
claim() { mkdir "$logs/$1" 2>/dev/null && echo "$1" >>"$logs/order"; }

has_passed() { grep --quiet --no-messages '^ok ' "$results/$1"; }

minutes() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

# Runs a step and records its result. Never call this in a condition: bash would ignore `set -e` inside the step.
execute() {
    local current_step=$1 result=ok limit=$((STEP_LIMIT * ${slowdown:-1})) process seconds
    printf '\n=== %s (%s)\n' "$1" "$(date +%T)"
    echo "$EPOCHSECONDS" >"$logs/$1/started"
    (
        # bash starts a background command with these signals ignored, and the step's programs would inherit that.
        trap - INT QUIT
        "step_${1//-/_}"
    ) </dev/null 2>&1 &
    process=$!
    while kill -0 "$process" 2>/dev/null; do
        seconds=$(own_seconds "$1")
        if ((seconds > limit)); then
            echo "The step exceeded its limit of $limit s, which PHALANX_STEP_LIMIT changes."
            result=TIMEOUT
            stop_descendants "$BASHPID"
        fi
        sleep 0.2
    done
    wait "$process" || [[ $result == TIMEOUT ]] || result=FAILED
    seconds=$(own_seconds "$1")
    echo "--- $1: $result after $seconds s"
    # When `needs` repeats a build, the first result has the time that matters.
    if [[ $result != ok ]] || ! has_passed "$1"; then
        cp "$logs/$1/output" "$results/$1.log"
        echo "$result $seconds $sources" >"$results/$1"
    fi
    echo "$result" >"$logs/$1/result"
}

# Prints for how long a step has run, without its time in `needs`.
own_seconds() {
    local started
    started=$(<"$logs/$1/started")
    if [[ $started == [0-9]* ]]; then echo $((EPOCHSECONDS - started)); else echo 0; fi
}

# stop_descendants PID: ends all processes below this one. Process groups would not do, because nextest gives each test its own.
stop_descendants() {
    local processes deadline=$((SECONDS + CLEANUP_SECONDS))
    processes=$(descendants "$1")
    # shellcheck disable=SC2086 # One argument for each process.
    {
        kill -TERM $processes || true
        while ((SECONDS < deadline)) && ps -o state= -p "${processes//$'\n'/,}" | grep --quiet -v Z; do sleep 0.2; done
        kill -KILL $processes || true
    } 2>/dev/null
}

# Prints parents before their children, so that a runner ends before it can take its step's end for a failure.
descendants() {
    ps -e -o pid=,ppid= | awk -v root="$1" '
        function list(parent, pid) { for (pid in parent_of) if (parent_of[pid] == parent) { print pid; list(pid) } }
        { parent_of[$1] = $2 }
        END { list(root) }'
}
