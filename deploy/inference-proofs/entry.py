#!/usr/bin/env python3
"""Writes an entry for the benchmark, pinned to this checkout's commit: the folder systems/NAME of its repository.

The commit must be public on GitHub before the image is built. The cards and the plan name the image by digest, so they are
written only with --image-digest: run this again once the image is built. Needs git and PyYAML.
"""

import argparse
import datetime
import hashlib
import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import cards
import yaml
from adapter import SECURITY_LEVELS, Configuration
from cards import ROOT, WORKLOADS, Document, Entry, EntryError, Maintainer

HERE: Final = Path(__file__).resolve().parent
TEMPLATE: Final = HERE / "template"
# The adapter's files, by their names in an entry. The benchmark lints them, so our settings go along.
PROGRAM: Final = {"entrypoint": "adapter.py", "inputs.py": "inputs.py", "weights.py": "weights.py", "ruff.toml": "../ruff.toml"}
CARDS: Final = {"system.yaml": cards.system, "claim.yaml": cards.claim, "properties.yaml": cards.properties}
# The files of the template that name the image.
AFTER_BUILD: Final = ("plan.yaml", "Dockerfile.adapter")
PLACEHOLDER: Final = re.compile(r"@([A-Z][A-Z_]+)@")
RUST: Final[str] = tomllib.loads((ROOT / "rust-toolchain.toml").read_text(encoding="utf-8"))["toolchain"]["channel"]
BASE_IMAGE: Final = f"docker.io/library/rust:{RUST}-slim-trixie"
# An entry for checks, whose pins are placeholders.
EXAMPLE: Final = Entry(
    name="obelysk",
    model="gpt-2",
    configuration=Configuration(),
    maintainer=Maintainer(handle="maintainer", organisation="owner"),
    repository="owner/obelysk",
    commit="0" * 40,
    date="2026-01-01",
    source_digest=f"sha256:{'1' * 64}",
    base_digest=f"sha256:{'2' * 64}",
    image_digest=f"sha256:{'3' * 64}",
)


def to_yaml(card: Document) -> str:
    """Formats a card. Passing through JSON unshares its parts, because the benchmark rejects YAML aliases."""
    text: str = yaml.safe_dump(json.loads(json.dumps(card)), sort_keys=False, allow_unicode=True, width=100)
    return f"# Written by deploy/inference-proofs/entry.py of the upstream repository.\n{text}"


def render(entry: Entry) -> dict[str, str]:
    """Returns the text of each file of an entry, by its path."""
    configuration = entry.configuration
    # The benchmark runs all entries' tests together, so their modules need different names.
    test_prefix = f"test_{entry.name.replace('-', '_')}_"
    values = {
        "NAME": entry.name,
        "REPOSITORY": entry.repository,
        "COMMIT": entry.commit,
        "SOURCE_URL": f"https://github.com/{entry.repository}.git#{entry.commit}",
        "SOURCE_DIGEST": entry.source_digest,
        "BASE_DIGEST": entry.base_digest,
        "RUST": RUST,
        "IMAGE": entry.image,
        "MODEL": entry.model,
        "WORKLOAD": entry.workload,
        "SECURITY": str(configuration.security),
        "TESTS": f"systems/{entry.name}/tests/{test_prefix}adapter.py",
        "REGISTER_OPTIONS": " ".join(configuration.register_options()),
        "DEVICE_OPTIONS": " ".join(configuration.device_options()),
    }
    files = {name: (HERE / source).read_text(encoding="utf-8") for name, source in PROGRAM.items()}
    for path in sorted(TEMPLATE.rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            name = path.relative_to(TEMPLATE).as_posix().replace("test_", test_prefix)
            files[name] = PLACEHOLDER.sub(lambda found: values[found[1]], path.read_text(encoding="utf-8"))
    if entry.image_digest is None:
        return {name: text for name, text in files.items() if name not in AFTER_BUILD}
    return files | {name: to_yaml(card(entry)) for name, card in CARDS.items()}


def write(entry: Entry, systems: Path) -> Path:
    """Writes an entry below the folder `systems`, and returns the entry's folder."""
    files, folder = render(entry), systems / entry.name
    recipe = folder / "Dockerfile"
    if entry.image_digest is not None and recipe.is_file() and recipe.read_text(encoding="utf-8") != files["Dockerfile"]:
        raise EntryError(
            f"{recipe} has another commit, base or configuration, so the cards would misdescribe its image: repeat the earlier "
            "options, or remove --image-digest and build the image again"
        )
    # Cards of an earlier run would describe another commit or configuration.
    for name in (*CARDS, *AFTER_BUILD):
        (folder / name).unlink(missing_ok=True)
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8", newline="\n")
    (folder / "entrypoint").chmod(0o755)
    return folder


def git(*arguments: str) -> bytes:
    """Runs git in this checkout, and returns its output."""
    ran = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, check=False)
    if ran.returncode != 0:
        raise EntryError(f"git failed in {ROOT}: {ran.stderr.decode(errors='replace').strip()}")
    return ran.stdout


def from_checkout(arguments: argparse.Namespace) -> Entry:
    """Pins an entry to the commit of this checkout."""
    if git("status", "--porcelain").strip():
        raise EntryError(f"{ROOT} has uncommitted changes, but an entry describes a commit: commit or remove them")
    # The image recomputes this digest with git's default umask.
    archive = git("-c", "tar.umask=0002", "archive", "--format=tar", "HEAD")
    return Entry(
        name=arguments.name,
        model=arguments.model,
        configuration=Configuration(security=arguments.security),
        maintainer=Maintainer(handle=arguments.maintainer, organisation=arguments.repository.partition("/")[0]),
        repository=arguments.repository,
        commit=git("rev-parse", "HEAD").decode().strip(),
        date=datetime.date.today().isoformat(),
        source_digest=f"sha256:{hashlib.sha256(archive).hexdigest()}",
        base_digest=arguments.base_digest,
        image_digest=arguments.image_digest,
    )


def matching(pattern: str, expected: str) -> Callable[[str], str]:
    """Returns an argument type that accepts only texts of this pattern."""

    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise argparse.ArgumentTypeError(f"`{text}` is not {expected}")
        return text

    return parse


def main() -> None:
    """Parses the arguments and writes the entry."""
    digest = matching("sha256:[0-9a-f]{64}", "`sha256:` and 64 hexadecimal digits")
    repository = matching(r"[A-Za-z0-9-]+/[A-Za-z0-9_.-]+(?<!\.git)", "of the form OWNER/NAME")
    handle = matching("[A-Za-z0-9-]+", "a GitHub handle")
    name = matching("[a-z][a-z0-9-]{1,31}", "2 to 32 small letters, digits and `-`, beginning with a letter")
    lookup = f"`docker buildx imagetools inspect {BASE_IMAGE}` prints it"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("systems", type=Path, help="the folder `systems` of a checkout of the benchmark")
    parser.add_argument("--repository", type=repository, required=True, help="Obelysk's public repository on GitHub, OWNER/NAME")
    parser.add_argument("--maintainer", type=handle, required=True, help="GitHub handle of the entry's maintainer")
    parser.add_argument("--base-digest", type=digest, required=True, help=f"digest of the base image; {lookup}")
    parser.add_argument("--image-digest", type=digest, help="digest of the entry's image, as the benchmark's workflow prints it")
    parser.add_argument("--name", type=name, default="obelysk", help="the entry's name; each configuration needs its own")
    parser.add_argument("--model", choices=WORKLOADS, default="gpt-2", help="the model to prove [default: gpt-2]")
    parser.add_argument("--security", type=int, choices=SECURITY_LEVELS, default=SECURITY_LEVELS[0], help="level in bits")
    arguments = parser.parse_args()
    try:
        folder = write(from_checkout(arguments), arguments.systems)
    except (EntryError, OSError) as error:
        sys.exit(f"entry: {error}")
    print(f"wrote {folder}")
    if arguments.image_digest is None:
        print(f"Once the image is built, repeat this command with --image-digest to add {', '.join([*CARDS, *AFTER_BUILD])}.")


if __name__ == "__main__":
    main()
