"""Compares the installed Python, C and Node packages with their snapshots. `protocol/bindings/test` runs it.

Argument: a copy of `node.mjs` in a folder where `@obelysk/verify` is installed. C_LIBRARY names the shared library.
"""

import os
import sys
from pathlib import Path

import surfaces

SNAPSHOTS = Path(__file__).resolve().parents[1] / "snapshots"


def missing_lines(name: str, current: set[str]) -> list[str]:
    """Returns what the snapshot with this name lists and `current` lacks."""
    if "OBELYSK_UPDATE_SNAPSHOTS" in os.environ:
        (SNAPSHOTS / name).write_text("".join(f"{line}\n" for line in sorted(current)))
    return [f"{name}: {line}" for line in (SNAPSHOTS / name).read_text().splitlines() if line not in current]


def main() -> None:
    current = {"python.txt": surfaces.python(), "c.txt": surfaces.c_library(), "node.txt": surfaces.node(Path(sys.argv[1]))}
    missing = [line for name, lines in current.items() for line in missing_lines(name, set(lines))]
    if missing:
        sys.exit("\n".join(["no longer offered:", *missing]))
    print("ok")


if __name__ == "__main__":
    main()
