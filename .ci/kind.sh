# Usage: kind.sh KIND PROGRAM ARGUMENT…
# Cargo's test runner in `.ci/run`. Every test binary is either `timed` or `computing`; it runs only if it is of KIND.
# shellcheck shell=bash
set -eu
wanted=$1 name=${2##*/}
shift

# `computing` tests run at low priority and may get no CPU for minutes, so they must not use leases, timeouts or
# servers. The timeouts for a GPU and for NCCL are safe there, because they count polls and not time.
case ${name%-*} in
    chain | compiler | jobs | obelysk_shard | parity | proofs | soundness) kind=computing ;;
    *) kind=timed ;;
esac

[[ $wanted == computing || $wanted == timed ]] || { echo "unknown kind $wanted: use timed or computing" >&2; exit 2; }
# These tests make many small proofs. Stop glibc from releasing memory that the next proof would fault in again.
if [[ $kind == computing ]]; then
    export GLIBC_TUNABLES=glibc.malloc.mmap_threshold=$((32 << 20)):glibc.malloc.trim_threshold=$((1 << 30)):glibc.malloc.top_pad=$((64 << 20))
fi
[[ $kind == "$wanted" ]] || { echo "this binary runs with the $kind tests"; exit 0; }
# Documentation tests do not take the test harness's options.
[[ $1 == */deps/* ]] || exec "$@"

# The harness hides the output of passing tests, including skip notices. So pass --show-output and filter out all but
# those notices. The last line carries the exit code, because waiting for the pipe to close would also wait for stray
# child processes.
readonly last_line="kind.sh: exit code"
report_skips() {
    local line test='' hidden=''
    while IFS= read -r line; do
        case $line in
            "$last_line "*) return "${line##* }" ;;
            successes:) hidden=1 ;;
            failures: | "test result: "*) hidden='' test='' ;;
            "---- "*" stdout ----") test=${line#---- } && test=${test% stdout ----} ;;
        esac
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
} | report_skips
