# kind.sh KIND PROGRAM ARGUMENT…: cargo's runner in `.ci/run`, which starts a test program if it is of that kind. Each is of exactly one.
# shellcheck shell=bash
set -eu
wanted=$1 name=${2##*/}
shift

# Only what has no lease, time limit or server may be named here: it can be left without a processor for minutes.
case ${name%-*} in
    chain | compiler | jobs | obelysk_shard | parity | proofs | soundness) kind=computing ;;
    *) kind=timed ;;
esac

[[ $wanted == computing || $wanted == timed ]] || { echo "there is no kind $wanted" >&2; exit 2; }
# Small proofs, one after the other: memory that glibc gives back is at once asked for again, page by page.
if [[ $kind == computing ]]; then
    export GLIBC_TUNABLES=glibc.malloc.mmap_threshold=$((32 << 20)):glibc.malloc.trim_threshold=$((1 << 30)):glibc.malloc.top_pad=$((64 << 20))
fi
[[ $kind != "$wanted" ]] || exec "$@"
echo "among the $kind programs"
