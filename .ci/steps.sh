# shellcheck shell=bash
# Runs named steps, some of them in the background, and reports their times. Sourced by `run` and `full`.
#
# The step `some-name` is the function `step_some_name`. It runs at most once, and a failure does not stop the other steps.

readonly logs=target/ci/logs
workers=()

# begin_steps ARGUMENT...: checks that the script's arguments name steps, and starts a new set of logs.
begin_steps() {
    local name
    for name; do
        if ! declare -F "step_${name//-/_}" >/dev/null; then
            echo "$name is not a step. The steps are: $(compgen -A function step_ | sed 's/^step_//; s/_/-/g' | xargs)" >&2
            exit 2
        fi
    done
    rm -rf "$logs"
    mkdir -p "$logs"
    trap stop_workers EXIT
    trap 'exit 130' INT TERM
}

# foreground STEP...: runs the steps in order and shows their output as it comes.
foreground() {
    local name
    for name; do
        claim "$name" || continue
        execute "$name" | tee "$logs/$name/output"
        touch "$logs/$name/shown"
    done
}

# background STEP...: two workers take the steps in order. They run at idle priority, so they only use the CPU time that the
# foreground leaves and do not delay its timers. `end_steps` shows their output.
background() {
    local name
    # Job control gives each worker a process group, so that `stop_workers` reaches its children.
    set -m
    for _ in 1 2; do
        (
            set +m
            worker=$BASHPID
            renice --priority 19 --pid "$worker"
            chrt --idle --pid 0 "$worker"
            for name; do
                claim "$name" || continue
                execute "$name" >"$logs/$name/output"
            done
        ) </dev/null >/dev/null &
        workers+=($!)
    done
    set +m
}

# needs STEP...: within a step, runs or awaits other steps, and fails if one of them failed.
needs() {
    local name
    for name; do
        if claim "$name"; then
            execute "$name" >"$logs/$name/output"
        fi
        until [[ -s $logs/$name/result ]]; do sleep 1; done
        if ! passed "$name"; then
            echo "not run, because the step $name failed"
            return 1
        fi
    done
}

# Waits for the background, prints the summary, and exits with status 1 if a step failed.
end_steps() {
    local name result seconds failed=0
    ((${#workers[@]} == 0)) || echo "Waiting for the background steps; their output is in $PWD/$logs."
    wait
    workers=()
    while read -r name; do
        [[ -e $logs/$name/shown ]] || cat "$logs/$name/output"
    done <"$logs/order"

    printf '\n=== summary\n'
    while read -r name; do
        result=FAILED seconds=0
        [[ ! -s $logs/$name/result ]] || read -r result seconds <"$logs/$name/result"
        [[ $result == ok ]] || failed=1
        printf '%-16s %-6s %s\n' "$name" "$result" "$(minutes "$seconds")"
    done <"$logs/order"
    printf '%-16s %-6s %s\n' total '' "$(minutes "$SECONDS")"
    exit "$failed"
}

# Succeeds for exactly one caller per step, because mkdir is atomic.
claim() { mkdir "$logs/$1" 2>/dev/null && echo "$1" >>"$logs/order"; }

passed() { grep -q '^ok ' "$logs/$1/result"; }

minutes() { printf '%3d:%02d' $(($1 / 60)) $(($1 % 60)); }

# Runs a step and records its result. Never call this in a condition: bash would ignore `set -e` inside the step.
execute() {
    local started=$SECONDS status result=ok
    printf '\n=== %s (%s)\n' "$1" "$(date +%T)"
    set +e
    (
        set -e
        "step_${1//-/_}"
    ) 2>&1
    status=$?
    set -e
    ((status == 0)) || result=FAILED
    echo "--- $1: $result after $((SECONDS - started)) s"
    echo "$result $((SECONDS - started))" >"$logs/$1/result"
}

stop_workers() {
    local worker
    for worker in "${workers[@]}"; do
        kill -- "-$worker" 2>/dev/null || true
    done
}
