# Step runner for `.ci/run` and `.ci/long`: runs steps in sequence or in background lanes, and prints the final summary.
# shellcheck shell=bash disable=SC2154

# Names of failed steps; the process id of each running lane; the cleanup command of the current step.
failed=()
declare -A lanes=()
at_exit=()

minutes() { awk -v s="$1" 'BEGIN { printf "%.1f min", s / 60 }'; }

# step NAME COMMAND…: runs a step and continues if it fails, so that one run reports every failure.
step() {
    local name=$1 current_step=$1 from=$SECONDS outcome=ok
    shift
    printf '\n==> %s\n' "$name"
    "$@" || { outcome=FAILED; failed+=("$name"); }
    printf '==> %s: %s, %s (total %s)\n' "$name" "$outcome" "$(minutes $((SECONDS - from)))" "$(minutes "$SECONDS")"
}

# Records that the current step skips a check. Lanes, test binaries and scripts append to the same file.
skip() {
    echo "SKIPPED: $1"
    printf '%s\t%s\n' "$current_step" "$1" >>"$CI_SKIPS"
}

# Reports a tool or model that this script should have installed: a failure with CI=true, otherwise a skip.
missing() {
    [[ ${CI:-} == true ]] || { skip "$1"; return; }
    echo "$1, and with CI=true that must not be skipped" >&2
    return 1
}

# Prints each reason for a skip, with the steps or tests that it affects.
list_skips() {
    sort -u "$CI_SKIPS" | awk -F '\t' '
        { sub(/^(SKIPPED|skipped)[:,] /, "", $2) }
        !count[$2]++ { reasons[++n] = $2 }
        { steps[$2] = steps[$2] (count[$2] > 1 ? ", " : "") $1 }
        END { for (i = 1; i <= n; i++) printf "  %s\n      in %s\n", reasons[i], steps[reasons[i]] }'
}

# need NAME COMMAND…: runs a step and ends the run if it fails.
need() {
    local before=${#failed[@]}
    step "$@"
    ((${#failed[@]} == before)) || finish
}

# in_background LANE NICENESS COMMAND…: runs steps in a lane, a background process group that is killed as a whole.
in_background() {
    local lane=$1 niceness=$2
    shift 2
    set -m
    (
        set +m
        failed=()
        ((niceness == 0)) || renice -n "$niceness" -p "$BASHPID" >/dev/null || true
        "$@"
        finish
    ) >"$ci/$lane.log" 2>&1 &
    lanes[$lane]=$!
    set +m
}

# Runs a command in a lane with a timeout. Plain `timeout` would move it out of the lane's process group.
with_timeout() { timeout --foreground "$@"; }

# Waits for a lane and prints its log.
wait_for_lane() {
    local lane=$1 code=0 names
    printf '\n==> waiting for the lane "%s", which writes to %s\n' "$lane" "$ci/$lane.log"
    wait "${lanes[$lane]}" || code=$?
    kill -- "-${lanes[$lane]}" 2>/dev/null || true
    unset "lanes[$lane]"
    cat "$ci/$lane.log"
    ((code != 0)) || return 0
    mapfile -t names < <(sed -n 's/^==> \(.*\): FAILED, .*/\1/p' "$ci/$lane.log")
    failed+=("${names[@]:-the lane $lane, with code $code}")
    return 1
}

clean_up() {
    ((${#at_exit[@]} == 0)) || "${at_exit[@]}" || true
    at_exit=()
}

# Exits from a lane, or prints the summary and exits from the whole run.
finish() {
    if ((BASHPID != $$)); then exit $((${#failed[@]} > 0)); fi
    local verdict="all checks passed"
    if [[ -s $CI_SKIPS ]]; then
        printf '\n==> SKIPPED:\n'
        list_skips
        verdict="the checks that ran passed; those listed above were skipped"
    fi
    if ((${#failed[@]} == 0)); then
        printf '\n==> %s, %s\n' "$verdict" "$(minutes "$SECONDS")"
        exit 0
    fi
    if [[ -s $CI_FAILURES ]]; then
        printf '\n==> failed tests:\n'
        tail -n 80 "$CI_FAILURES"
    fi
    printf '\n==> FAILED: %s' "${failed[@]}" >&2
    printf '\n==> after %s\n' "$(minutes "$SECONDS")" >&2
    exit 1
}

stop_all() {
    local group
    for group in "${lanes[@]}"; do kill -- "-$group" 2>/dev/null || true; done
    clean_up
}
trap stop_all EXIT
