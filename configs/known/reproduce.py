"""Register the presets from their published weights, and compare the results with the shipped ids and files."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).resolve().parent
IDS: Final = HERE / "ids.json"
ARCHIVE: Final = HERE / "registrations.zip"
LISTS: Final = HERE / "key_lists.txt"
RELEASES: Final = ("4107a5c", "7ca264fa", "0.2.0", "0.3.0")
"""The releases that changed an id, oldest first."""
RECIPES: Final = {"0.2.0": ()}
"""The options that give a release's ids. Those before layer groups cannot be registered by the command."""
POCKET_RECIPES: Final = {"0.2.0": ("--weights", "int8"), "0.3.0": ()}
# The public files that registering computes. A verifier takes the others from the model's source.
FILES: Final = ("registered.obr", "manifest.json", "fidelity.json", "sentence.json")
# Larger presets take hours, so they are added only when they are named.
MAX_ADDED_PARAMETERS: Final = 500_000_000
# Ends the name of a preset's conversion to fine attention, which has an id but no files of its own.
FINE_SUFFIX: Final = "-fine"
# An encoder's answers are not padded, so it has no key list. The demo's model needs no published one.
WITHOUT_LIST: Final = ("minilm", "pocket")


@dataclass(frozen=True)
class Entry:
    """An entry of `ids.json`."""

    preset: str
    release: str
    source: str
    model_id: str


class Shipped:
    """The contents of `ids.json` and `registrations.zip`.

    A preset's registrations differ in few bytes. So the archive has one under the preset's name, and each
    `ID/registered.obr` is stored as its XOR with that one.
    """

    def __init__(self, derives_lists: bool, adds_lists: bool) -> None:
        self.entries = [Entry(**entry) for entry in json.loads(IDS.read_text())]
        with zipfile.ZipFile(ARCHIVE) as archive:
            self.files = {name: archive.read(name) for name in archive.namelist()}
        self.derives_lists = derives_lists
        self.adds_lists = adds_lists

    def encode(self, entry: Entry, folder: Path) -> dict[str, bytes]:
        """Return the archive's files for a registered model."""
        files = {name: (folder / name).read_bytes() for name in FILES if (folder / name).is_file()}
        registration = files["registered.obr"]
        base = self.files.get(entry.preset, registration)
        files["registered.obr"] = bytes(a ^ b for a, b in zip(registration, base, strict=False)) + registration[len(base) :]
        return {entry.preset: base} | {f"{entry.model_id}/{name}": contents for name, contents in files.items()}

    def add(self, entry: Entry, files: dict[str, bytes]) -> None:
        """Store a new entry with its files."""
        self.entries = sorted([*self.entries, entry], key=lambda other: (other.preset, RELEASES.index(other.release)))
        self.files |= files
        with zipfile.ZipFile(ARCHIVE, "w") as archive:
            for name, contents in sorted(self.files.items()):
                archive.writestr(zipfile.ZipInfo(name), contents, zipfile.ZIP_DEFLATED, 9)
        IDS.write_text(json.dumps([asdict(other) for other in self.entries], indent=2) + "\n")


def run(program: str, home: Path, arguments: list[str], group: str = "model", threads: int = 0) -> dict[str, Any]:
    """Return the JSON of a command in a group, or raise `RuntimeError`. By default it has a thread for each core."""
    command = [program, "--home", str(home), "--json", group, *arguments]
    # In the home folder, no local path can shadow a preset's name.
    environment = os.environ | {"RAYON_NUM_THREADS": str(threads)}
    result = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError((result.stderr or result.stdout).strip())
    output: dict[str, Any] = json.loads(result.stdout)
    return output


def recipes(preset: str) -> Mapping[str, tuple[str, ...]]:
    """Return the options that give a preset the id of each release."""
    return POCKET_RECIPES if preset == "pocket" else RECIPES


def reproduce(program: str, home: Path, shipped: Shipped, preset: str, releases: list[str]) -> bool:
    """Register a preset as each release does, and add new ids. Return whether all shipped ones were reproduced."""
    expected = {entry.release: entry for entry in shipped.entries if entry.preset == preset}
    source = next((entry.source for entry in expected.values()), preset)
    # The built-in name would copy the shipped fidelity report, whereas its folder is measured.
    arguments = [str(HERE.parent / "pocket")]
    if preset != "pocket":
        try:
            fetched = run(program, home, ["fetch", source])
        except RuntimeError as error:
            print(f"{'FAILED' if expected else 'left out'} {preset}: {error}")
            return not expected
        source = f"{fetched['source'].split('@')[0]}@{fetched['revision']}"
        arguments = [fetched["folder"]]
    passed = True
    for release in releases:
        register = ["register", *arguments, "--name", preset, "--replace", *recipes(preset)[release]]
        try:
            model = run(program, home, register)
        except RuntimeError as error:
            print(f"{'FAILED' if release in expected else 'left out'} {preset} {release}: {error}")
            passed &= release not in expected
            continue
        entry = Entry(preset, release, source, model["model_id"])
        files = shipped.encode(entry, Path(model["folder"]))
        if release not in expected and register_again(program, home, shipped, entry, register) == files:
            shipped.add(entry, files)
            outcome = "added"
        elif entry == expected.get(release) and files.items() <= shipped.files.items():
            outcome = "reproduced"
        else:
            print("FAILED", preset, release, entry.model_id, "differs from the other registration", flush=True)
            passed = False
            continue
        print(outcome, preset, release, entry.model_id, flush=True)
        passed &= reproduce_list(program, home, shipped, entry)
        passed &= reproduce_conversion(program, home, shipped, entry)
    return passed


def register_again(program: str, home: Path, shipped: Shipped, entry: Entry, register: list[str]) -> dict[str, bytes]:
    """Return the archive's files of a second registration, which has another number of threads and no cache."""
    with tempfile.TemporaryDirectory(dir=home) as other:
        model = run(program, Path(other), register, threads=(os.cpu_count() or 1) + 1)
        return shipped.encode(replace(entry, model_id=model["model_id"]), Path(model["folder"]))


def reproduce_conversion(program: str, home: Path, shipped: Shipped, original: Entry) -> bool:
    """Convert a model that was just registered, if its twin has a shipped id. Return whether it gets that id."""
    name = original.preset + FINE_SUFFIX
    if not any((entry.preset, entry.release) == (name, original.release) for entry in shipped.entries):
        return True
    model = run(program, home, ["convert", original.preset, "--replace"])
    passed = Entry(name, original.release, original.source, model["model_id"]) in shipped.entries
    print("reproduced" if passed else "FAILED", name, original.release, model["model_id"], flush=True)
    return passed and reproduce_list(program, home, shipped, Entry(name, original.release, original.source, model["model_id"]))


def reproduce_list(program: str, home: Path, shipped: Shipped, entry: Entry) -> bool:
    """Derive the key list of a model that was just registered, or with `--add` a new one. Return whether it is the shipped one.

    A line of `key_lists.txt` has a model's id, its model key, and its list's file in hexadecimal.
    """
    if not shipped.derives_lists or entry.preset in WITHOUT_LIST:
        return True
    lines = LISTS.read_text().splitlines()
    is_shipped = any(other.startswith(entry.model_id) for other in lines)
    if not (is_shipped or shipped.adds_lists):
        return True
    file = home / "list.obl"
    key = run(program, home, ["key", "--model", entry.preset, "--derive", "--out", str(file)], group="chain")["key"]
    line = f"{entry.model_id} {key} {file.read_bytes().hex()}"
    # A published list is never replaced, because contracts store its model key.
    if is_shipped:
        outcome = "reproduced" if line in lines else "FAILED"
    else:
        LISTS.write_text("".join(f"{other}\n" for other in sorted([*lines, line])))
        outcome = "added"
    print(outcome, entry.preset, "model key", key, flush=True)
    return outcome != "FAILED"


def hide_avx512(folder: Path) -> None:
    """Make the programs that this script starts select their AVX2 code."""
    library = folder / "hide_avx512.so"
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, HERE / "hide_avx512.c"], check=True)
    os.environ["LD_PRELOAD"] = str(library)
    # The C library selects its code before it loads ours.
    os.environ["GLIBC_TUNABLES"] = "glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-AVX512DQ,-AVX512CD"


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the path of the obelysk binary")
    parser.add_argument("presets", nargs="*", help="default: the shipped ones, and with --add all small ones")
    parser.add_argument("--release", action="append", choices=POCKET_RECIPES, help="only this release; can be repeated")
    parser.add_argument("--add", action="store_true", help="also store the missing ids, if two registrations agree")
    parser.add_argument("--avx2", action="store_true", help="hide AVX-512; needs cc, and cpuid_fault in /proc/cpuinfo")
    parser.add_argument("--lists", action="store_true", help="also derive the shipped key lists, and with --add new ones")
    args = parser.parse_args()
    shipped = Shipped(args.lists, args.add)
    passed = True
    with tempfile.TemporaryDirectory() as folder:
        if args.avx2:
            hide_avx512(Path(folder))
        presets = {entry.preset.removesuffix(FINE_SUFFIX) for entry in shipped.entries}
        addable: set[str] = set()
        if args.add:
            listed = run(args.program, Path(folder), ["list"])["presets"]
            addable = {*args.presets, *(preset["name"] for preset in listed if preset["parameters"] <= MAX_ADDED_PARAMETERS)}
        for preset in args.presets or sorted(presets | addable):
            known = [entry.release for entry in shipped.entries if entry.preset == preset]
            wanted = [release for release in recipes(preset) if release in (args.release or RELEASES)]
            releases = [release for release in wanted if preset in addable or release in known]
            if releases:
                with tempfile.TemporaryDirectory(dir=folder) as home:
                    passed &= reproduce(args.program, Path(home), shipped, preset, releases)
            elif args.presets:
                parser.error(f"no such id of {preset} is shipped: pass --add")
        # Only a preset that nobody named may be left out.
        passed &= set(args.presets) <= {entry.preset for entry in shipped.entries}
    return int(not passed)


if __name__ == "__main__":
    sys.exit(main())
