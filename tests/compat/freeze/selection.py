"""Selects the part of the public API that a release freezes. All other new items are internal."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

from rustdoc import Api, Key, is_hidden


def released_paths(releases: Path) -> set[str]:
    """Returns the paths that frozen releases import."""
    sources = (file.read_text() for sums in releases.glob("*/SHA256SUMS") for file in sums.parent.glob("*.rs"))
    imports = (found for text in sources for found in re.findall(r"^use (\S+)::\{(.*)\};$", text, re.MULTILINE))
    return {f"{module}::{name}" for module, names in imports for name in re.findall(r"(\w+) as _", names)}


def select(api: Api, folder: Path) -> None:
    """Restricts the API to the lines of `offered.txt`. Signatures may also name what earlier releases froze."""
    public: dict[str, Key] = {path: key for exports in api.exports.values() for path, key in exports}
    hidden = tuple(f"{path}::" for path, key in public.items() if key in api.definitions and is_hidden(api.definitions[key].item))
    visible = [path for path in public if not f"{path}::".startswith(hidden)]
    offered: set[str] = set()
    mentioned = released_paths(folder / "releases")
    for line in (folder / "offered.txt").read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        owner, _, method = line.rpartition("::")
        if matches := [path for path in visible if fnmatchcase(path, line)]:
            offered.update(matches)
        elif owner in public and method in api.method_names(public[owner]):
            api.single_methods.add((public[owner], method))
            mentioned.add(owner)
        else:
            raise SystemExit(f"offered.txt lists {line}, which is not public")
    api.restrict(offered, mentioned)
