"""Compares the installed Python, C and Node packages with every release's snapshots. `protocol/bindings/test` runs it.

Argument: a copy of `node.mjs` in a folder where `@obelysk/verify` is installed. C_LIBRARY names the shared library.
"""

import os
import sys
from pathlib import Path

import surfaces

RELEASES = Path(__file__).resolve().parents[1] / "releases"


def missing_lines(name: str, current: set[str]) -> list[str]:
    """Returns what the snapshots with this name list and `current` lacks. First writes that of a release being frozen."""
    if release := os.environ.get("OBELYSK_FREEZE"):
        if (RELEASES / release / "SHA256SUMS").exists():
            sys.exit(f"{release} is frozen already")
        (RELEASES / release / name).write_text("".join(f"{line}\n" for line in sorted(current)))
    snapshots = sorted(RELEASES.glob(f"*/{name}"))
    if not snapshots:
        sys.exit(f"no release has {name}")
    return [
        f"{file.parent.name}/{name}: {line}"
        for file in snapshots
        for line in file.read_text().splitlines()
        if line not in current
    ]


def main() -> None:
    current = {"python.txt": surfaces.python(), "c.txt": surfaces.c_library(), "node.txt": surfaces.node(Path(sys.argv[1]))}
    missing = [line for name, lines in current.items() for line in missing_lines(name, set(lines))]
    if missing:
        sys.exit("\n".join(["no longer offered:", *missing]))
    print("ok")


if __name__ == "__main__":
    main()
