# Usage: runner.sh TIER PROGRAM ARGUMENT…
# Cargo's test runner in `.ci/run` and `.ci/long`, which reports skipped and failed tests. The tier `default` runs what
# `cargo test` runs. The tiers `slow` and `long` run the tests marked `#[ignore = "TIER"]` or `#[ignore = "TIER: reason"]`.
# With CI_SHARE=I/N, only every Nth of those tests runs, so that the shares 1/N to N/N together run each test once.
# shellcheck shell=bash
set -euo pipefail
tier=$1 name=${2##*/}
shift

# Documentation tests do not take the test harness's options.
[[ $1 == */build/*/out/* ]] || exec "$@"

if [[ $tier != default ]]; then
    names=$("$@" --list --ignored | sed -n 's/: test$//p')
    [[ -n $names ]] || exit 0
    # The harness prints a test's reason only when it passes over the test.
    mapfile -t selected <<<"$names"
    names=$("$1" --exact "${selected[@]}" | sed -n "s/^test \([^ ]*\) .* ignored, $tier\(: .*\)\{0,1\}$/\1/p")
    [[ -n $names ]] || exit 0
    mapfile -t selected <<<"$names"
    set -- "$1" --ignored --exact "${selected[@]}"
fi

if [[ -n ${CI_SHARE:-} ]]; then
    # The offset depends on the program, so that the first share does not get the first test of every small one.
    read -r offset _ < <(cksum <<<"${name%-*}")
    names=$("$@" --list | sed -n 's/: test$//p' |
        awk -v share="${CI_SHARE%/*}" -v count="${CI_SHARE#*/}" -v offset="$offset" '(NR + offset) % count == share - 1')
    [[ -n $names ]] || exit 0
    mapfile -t selected <<<"$names"
    [[ $tier == default ]] || selected+=(--ignored)
    set -- "$1" --exact "${selected[@]}"
fi

# The harness hides the output of passing tests, including skip notices. So pass --show-output and filter out all but
# those notices. The last line carries the exit code, because waiting for the pipe to close would also wait for stray
# child processes.
readonly last_line="runner.sh: exit code"
report() {
    local line test='' hidden='' failing='' shown=0
    while IFS= read -r line; do
        case $line in
            "$last_line 0") return ;;
            "$last_line "*)
                echo "${name%-*} ended with exit code ${line##* }" >>"${CI_FAILURES:-/dev/null}"
                return "${line##* }"
                ;;
            successes:) hidden=1 ;;
            failures:) hidden='' test='' failing=1 shown=0 ;;
            "test result: "*) hidden='' test='' failing='' ;;
            "thread '"*" panicked at "*) shown=0 ;;
            "---- "*" stdout ----") test=${line#---- } && test=${test% stdout ----} ;;
        esac
        # For the summary, keep the first lines of each panic, and of the list of failed tests.
        if [[ -n $failing && -n $line ]] && ((shown++ < 10)); then printf '%.300s\n' "$line" >>"${CI_FAILURES:-/dev/null}"; fi
        case $line in
            *SKIPPED* | skipped:* | *": skipped without "*)
                printf '%s\n' "${test:+$test: }$line"
                printf '%s\t%s\n' "${test:-${name%-*}}" "$line" >>"${CI_SKIPS:-/dev/null}"
                ;;
            *) [[ -n $hidden ]] || printf '%s\n' "$line" ;;
        esac
    done
    return 1
}
{
    code=0
    "$@" --show-output 2>&1 || code=$?
    printf '\n%s %d\n' "$last_line" "$code"
} | report
