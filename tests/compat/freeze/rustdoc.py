"""Reads the rustdoc JSON of several crates as one API: every public path, and one preferred path for each item."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
# Identifies an item across crates: its kind, and the path of its definition, which may lead through private modules.
Key = tuple[str, str]

# The version of rustdoc's format that the pinned toolchain writes.
FORMAT_VERSION = 57


def tagged(value: Json) -> tuple[str, Json]:
    """Splits a serialised Rust enum into the name of its variant and its content."""
    if isinstance(value, str):
        return value, None
    ((tag, content),) = value.items()
    return tag, content


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


class Crate:
    """The JSON of one crate. Item ids are valid only within it."""

    def __init__(self, file: Path) -> None:
        self.json: Json = json.loads(file.read_text())
        if self.json["format_version"] != FORMAT_VERSION:
            found = self.json["format_version"]
            raise SystemExit(f"{file} has format {found}, not {FORMAT_VERSION}: adapt this program to rustdoc's changes")
        self.name: str = self.item(self.json["root"])["name"]

    def item(self, item_id: int) -> Json:
        return self.json["index"][str(item_id)]

    def key(self, item_id: int) -> Key | None:
        summary = self.json["paths"].get(str(item_id))
        if summary:
            return summary["kind"], "::".join(summary["path"])
        # A private module has no path, but `pub use module::*` refers to it.
        is_module = "module" in self.json["index"].get(str(item_id), {}).get("inner", {})
        return ("module", f"{self.name}::{item_id}") if is_module else None


@dataclass(frozen=True)
class Definition:
    """An item, and the crate that defines it."""

    crate: Crate
    item: Json


class Api:
    """The public paths of the crates, with re-exports between them resolved."""

    def __init__(self, crates: list[Crate]) -> None:
        self.crates = crates
        self.definitions: dict[Key, Definition] = {}
        for crate in crates:
            for item in crate.json["index"].values():
                key = crate.key(item["id"])
                if key and item["crate_id"] == 0:
                    self.definitions[key] = Definition(crate, item)
        self.exports = {crate.name: sorted(set(self._walk(crate.name, [("module", crate.name)]))) for crate in crates}
        self.preferred: dict[Key, str] = {}
        # The items that are frozen whole, and the frozen methods of other types.
        self.offered: set[Key] = set()
        self.single_methods: set[tuple[Key, str]] = set()

    def restrict(self, offered: set[str], mentioned: set[str]) -> None:
        """Exports only the `offered` paths. Signatures may also use the `mentioned` ones."""
        public = sorted((export for exports in self.exports.values() for export in exports), key=_preference)
        for paths in (offered, mentioned):
            for path, key in public:
                if path in paths:
                    self.preferred.setdefault(key, path)
        self.offered = {key for path, key in public if path in offered}
        self.exports = {name: [export for export in exports if export[0] in offered] for name, exports in self.exports.items()}

    def method_names(self, owner: Key) -> set[str]:
        """Returns the names of a type's inherent methods and constants."""
        definition = self.definitions[owner]
        crate = definition.crate
        blocks = (crate.item(block)["inner"]["impl"] for block in tagged(definition.item["inner"])[1].get("impls", []))
        return {crate.item(member)["name"] for block in blocks if not block["trait"] for member in block["items"]}

    def _children(self, module: Key) -> Iterator[tuple[str, Key]]:
        definition = self.definitions[module]
        crate = definition.crate
        kind, content = tagged(definition.item["inner"])
        for item in map(crate.item, content["variants" if kind == "enum" else "items"]):
            use = item["inner"].get("use")
            if "impl" in item["inner"] or (kind == "module" and item["visibility"] != "public"):
                continue
            key = crate.key(use["id"] if use else item["id"])
            if key is None:
                raise SystemExit(f"{module[1]} exports something that rustdoc gives no path for: {item}")
            if use and use["is_glob"]:
                yield from self._children(key)
            elif not use or use["name"] != "_":
                yield (use["name"] if use else item["name"]), key

    def _walk(self, prefix: str, ancestors: list[Key]) -> Iterator[tuple[str, Key]]:
        for name, key in self._children(ancestors[-1]):
            yield f"{prefix}::{name}", key
            if key[0] == "module" and key in self.definitions and key not in ancestors:
                yield from self._walk(f"{prefix}::{name}", [*ancestors, key])


def _preference(export: tuple[str, Key]) -> tuple[bool, bool, int, str]:
    """Prefers the defining crate, then the item's own name, then the shortest path."""
    path, (_, defined_at) = export
    parts = path.split("::")
    defined = defined_at.split("::")
    return parts[0] != defined[0], parts[-1] != defined[-1], len(parts), path
