#!/bin/sh
# Installs one release of Obelysk from its tarball. deploy/release fills in these four values.
set -eu
version=@VERSION@
machine=@MACHINE@
sha256=@SHA256@
from=@REPOSITORY@/releases/download/v$version

usage() {
    cat <<TEXT
Installs Obelysk $version, with its man pages, completions and systemd units.

usage: sh install.sh [--prefix FOLDER] [--from URL]

  --prefix FOLDER  where to install [default: /usr/local for root, otherwise ~/.local]
  --from URL       the folder that has the tarball
                   [default: $from]
TEXT
}

fail() {
    echo "error: $1" >&2
    exit 1
}

download() {
    if command -v curl >/dev/null; then
        curl --fail --silent --show-error --location --retry 3 --output "$2" "$1"
    elif command -v wget >/dev/null; then
        wget --no-verbose --tries 3 --output-document "$2" "$1"
    else
        fail "install curl or wget, then run this again"
    fi
}

main() {
    prefix=
    while [ $# -gt 0 ]; do
        case $1 in
        -h | --help) usage && exit ;;
        --prefix | --from) [ -n "${2:-}" ] || fail "$1 needs a value" ;;
        *) fail "unknown option $1; see --help" ;;
        esac
        if [ "$1" = --prefix ]; then prefix=$2; else from=${2%/}; fi
        shift 2
    done
    case $version in @*) fail "this is the template; run the install.sh that deploy/release writes" ;; esac
    [ "$(uname -sm)" = "Linux $machine" ] || fail "this release is for Linux $machine, not for $(uname -sm); build it from its sources"
    command -v xz >/dev/null || fail "install xz (on Debian and Ubuntu, xz-utils), then run this again"
    if [ -z "$prefix" ]; then
        if [ "$(id -u)" = 0 ]; then prefix=/usr/local; else prefix=${HOME:?give --prefix}/.local; fi
    fi

    # Other users, such as that of the systemd units, must be able to run the program.
    umask 022
    mkdir -p -- "$prefix" && [ -w "$prefix" ] || fail "cannot write to $prefix; give another --prefix, or run this as root"
    prefix=$(CDPATH='' cd -- "$prefix" && pwd)
    # Not /tmp, which may forbid running programs. Within one file system, each file is also replaced atomically.
    work=$(mktemp -d "$prefix/.obelysk-install.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM

    name=obelysk-$version-$machine-linux
    download "$from/$name.tar.xz" "$work/tarball" || fail "could not download $from/$name.tar.xz"
    [ "$(sha256sum <"$work/tarball")" = "$sha256  -" ] || fail "$from/$name.tar.xz has the wrong checksum, so nothing was installed"
    tar -xJf "$work/tarball" -C "$work" --no-same-owner
    cd "$work/$name"
    installed=$(bin/obelysk --version) || fail "the program does not run on this system, so nothing was installed; build it from its sources"
    find . -type d | (cd "$prefix" && xargs mkdir -p)
    find . -type f | while read -r file; do mv -f "$file" "$prefix/$file"; done

    echo "Installed $installed as $prefix/bin/obelysk."
    found=$(command -v obelysk || true)
    if [ "$found" != "$prefix/bin/obelysk" ]; then
        [ -z "$found" ] || echo "Your PATH finds $found first."
        echo "To use it, run this, and add it to your shell's profile: export PATH=\"$prefix/bin:\$PATH\""
    fi
    if command -v nvidia-smi >/dev/null; then
        echo "To use this machine's GPUs, also install NVRTC and NCCL, which the driver lacks:"
        echo "  PIP_BREAK_SYSTEM_PACKAGES=1 pip install nvidia-cuda-nvrtc-cu12 nvidia-nccl-cu12"
    fi
    echo "Try it with: obelysk demo"
}

# Nothing runs before this last line, so a script that was cut off in a pipe does no harm.
main "$@"
