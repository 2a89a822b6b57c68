"""Carries the modification times of unchanged files from one clone to another: source_times.py save|restore FILE.

Cargo compares those times with the times of its outputs, and would rebuild every crate of a new clone.
"""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

# Exists if target/ has outputs that were compiled in another folder.
MOVED_MARKER = Path("target/debug/.moved")


def digests() -> dict[str, str]:
    """Returns the SHA-256 of every file that git does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split("\0")
    return {name: hashlib.sha256(Path(name).read_bytes()).hexdigest() for name in names if Path(name).is_file()}


def save(record: Path) -> None:
    files = digests()
    times = {name: Path(name).stat().st_mtime_ns for name in files}
    folder = None if MOVED_MARKER.exists() else str(Path.cwd())
    record.write_text(json.dumps({"folder": folder, "digests": files, "times_ns": times}))


def restore(record: Path) -> None:
    """Gives unchanged files their saved times, and all others the present time, so that cargo compiles them."""
    saved = json.loads(record.read_text())
    files = digests()
    # Cargo records an included file outside its crate by absolute path, and would miss a change in another clone.
    is_same_folder = saved["folder"] == str(Path.cwd())
    is_usable = is_same_folder or saved["digests"] == files
    if is_usable and not is_same_folder:
        MOVED_MARKER.touch()
    for name, digest in files.items():
        if is_usable and saved["digests"].get(name) == digest:
            os.utime(name, ns=(saved["times_ns"][name], saved["times_ns"][name]))
        else:
            os.utime(name)


if __name__ == "__main__":
    {"save": save, "restore": restore}[sys.argv[1]](Path(sys.argv[2]))
