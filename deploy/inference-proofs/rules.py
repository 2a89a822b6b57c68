#!/usr/bin/env python3
"""Checks the entries that entry.py writes against the benchmark's rules for images, pins and cards, and runs their tests.

These are our own checks, with placeholders for the pins; the benchmark's validator has the last word. They need neither
obelysk nor a container, but PyYAML and the package `dockerfile`. Exits with 1 if a rule is broken.
"""

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import dockerfile
import entry as writer
import inputs
import yaml
from adapter import SECURITY_LEVELS, Configuration
from cards import ROOT, Document, Entry, EntryError, Maintainer

Files = dict[str, str]

REQUIRED_FILES: Final = ("Dockerfile", "entrypoint", "inputs.lock", "README.md", *writer.CARDS)
# The only build arguments that the benchmark's workflow passes.
BUILD_ARGUMENTS: Final = {"IPROOFS_ADAPTER_COMMIT", "IPROOFS_ADAPTER_DIRTY"}
# What a hosted job runs inside the image. The harness needs Python 3.12 or 3.13.
TOOLS: Final = ("git=", "strace=", "python3=3.13.", "uv==")
# The fields of claim.yaml that need a link to our documents.
SOURCED: Final = ("relation", "zero_knowledge", "assumptions", "coverage", "binding", "residual", "availability")
# The benchmark takes these for a user's folder, an IPv4 address or an IPv6 address, and refuses the file.
HOST_DETAILS: Final = re.compile(r"/home/\w+/|\b\d+\.\d+\.\d+\.\d+\b|[0-9a-f]::[0-9a-f]")


def image_problems(files: Files) -> Iterator[str]:
    """Checks that the image pins what it downloads, and builds offline from the entry's own files."""
    locked = {line["url"]: line["digest"] for line in inputs.locked(files["inputs.lock"])}
    stage, stages = "", set()
    for command in dockerfile.parse_string(files["Dockerfile"]):
        instruction, words = command.cmd.upper(), command.value
        if instruction == "FROM":
            if words[0] not in stages and not re.fullmatch(r"\S+@sha256:[0-9a-f]{64}", words[0]):
                yield f"FROM {words[0]} has no digest"
            stage = words[-1] if len(words) > 1 else ""
            stages.add(stage)
        elif instruction == "RUN":
            if stage != "fetch" and "--network=none" not in command.flags:
                yield f"line {command.start_line} may use the network after the fetch stage"
            if subprocess.run(["sh", "-n", "-c", words[0]], capture_output=True, check=False).returncode:
                yield f"line {command.start_line} is not a shell command"
            for packages in re.findall(r"(?:apt-get|pip) install ([^&]*)", words[0]):
                yield from (f"{word} has no version" for word in packages.split() if "=" not in word and word[0] != "-")
        elif instruction == "ADD" and (stage != "fetch" or locked.get(words[0], "unlisted") not in files["Dockerfile"]):
            yield f"{words[0]} is not compared with inputs.lock in the fetch stage"
        elif instruction == "COPY":
            yield from (f"COPY {path} is no file of the entry" for path in words[:-1] if path.partition("/")[2] not in files)
        elif instruction == "ARG" and words[0].partition("=")[0] not in BUILD_ARGUMENTS:
            yield f"the benchmark does not pass ARG {words[0]}"
    # The benchmark reads install commands line by line, and takes every further word on the line for a package.
    if re.search(r"(apt-get|pip) install .*(&&|\||>)", files["Dockerfile"]):
        yield "another command follows an install command on its line"
    if "USER 10001\nENTRYPOINT [" not in files["Dockerfile"]:
        yield "the image must end with USER 10001 and an ENTRYPOINT in the JSON form"
    yield from (f"the image lacks {tool}" for tool in TOOLS if tool not in files["Dockerfile"] + files["requirements.txt"])


def quotes(node: object) -> Iterator[Document]:
    """Yields every quotation in a card."""
    if isinstance(node, dict):
        if node.keys() == {"text", "url"}:
            yield node
        node = list(node.values())
    if isinstance(node, list):
        for inner in node:
            yield from quotes(inner)


def card_problems(files: Files) -> Iterator[str]:
    """Checks that the cards agree with each other, with the image and with the lines of the documents that they cite."""
    system, claim, properties = (yaml.safe_load(files[name]) for name in writer.CARDS)
    repository, commit = system["upstream"]["repo"], system["upstream"]["commit"]
    for name in writer.CARDS:
        if any(isinstance(event, yaml.AliasEvent) for event in yaml.parse(files[name])):
            yield f"{name} has a YAML alias"
    if any(card["upstream"]["commit"] != commit for card in (claim, properties)) or f".git#{commit}" not in files["Dockerfile"]:
        yield "the cards and the image pin different commits"
    yield from (f"entrypoint has the forbidden flag {flag}" for flag in system["forbidden_flags"] if flag in files["entrypoint"])
    fields = [*SOURCED, *(f"security.{field}" for field in claim["security"])]
    yield from (f"claim.yaml has no source for {field}" for field in fields if commit not in claim["sources"].get(field, ""))
    link = re.compile(rf"https://github\.com/{repository}/blob/{commit}/(.+)#L(\d+)-L(\d+)")
    for quote in quotes(properties):
        found = link.fullmatch(quote["url"])
        lines = (ROOT / found[1]).read_text(encoding="utf-8").split("\n")[int(found[2]) - 1 : int(found[3])] if found else []
        if quote["text"] not in " ".join(" ".join(lines).split()):
            yield f'"{quote["text"]}" is not at {quote["url"]}'
    bound = properties["petals"]["unforgeable"]["bound"]
    expression = bound["expression"]
    if not any(expression["value"] in quote["text"] for quote in expression["quotes"]):
        yield f"no quotation has the bound {expression['value']}"
    if {int(exponent) for exponent in re.findall(r"2\^-(\d+)", expression["value"])} != set(bound["terms"]):
        yield f"the exponents of {expression['value']} are not {bound['terms']}"


def problems(files: Files) -> list[str]:
    """Returns the rules that an entry breaks."""
    if missing := [f"{name} is missing" for name in REQUIRED_FILES if name not in files]:
        return missing
    found = [*image_problems(files), *card_problems(files)]
    for name, text in files.items():
        found += [f"{name} has {detail}, which looks like a detail of a host" for detail in HOST_DETAILS.findall(text)]
        if name.endswith(".json") and text != json.dumps(json.loads(text), sort_keys=True, indent=2, ensure_ascii=False) + "\n":
            found.append(f"{name} must have sorted keys and an indent of 2")
    return found


def unnoticed_faults(files: Files) -> Iterator[str]:
    """Breaks one rule at a time, to show that its check can fail."""
    faults = [
        ("Dockerfile", "rust@sha256:", "rust:", "has no digest"),
        ("Dockerfile", "g++=4:", "g++ ", "g++ has no version"),
        ("Dockerfile", "--no-install-recommends \\", "--no-install-recommends && true \\", "another command follows"),
        ("Dockerfile", "RUN --network=none cargo", "RUN cargo", "may use the network"),
        ("Dockerfile", "WORKDIR /src", "COPY . .", "no file of the entry"),
        ("Dockerfile", "WORKDIR /src", "ARG COMMIT", "does not pass ARG"),
        ("Dockerfile", "python3=3.13.", "python3=3.11.", "lacks python3"),
        ("inputs.lock", "\tsha256:", "\tsha256:0", "not compared with inputs.lock"),
        ("entrypoint", "--ignore-eos", "--sampled", "forbidden flag"),
        ("entrypoint", "/io/state/obelysk", "/io/state/home/obelysk/", "detail of a host"),
        ("claim.yaml", "  binding: https", "  other: https", "no source for binding"),
        ("properties.yaml", "Anyone", "Nobody", "is not at"),
    ]
    for name, old, new, expected in faults:
        if not any(expected in problem for problem in problems(files | {name: files[name].replace(old, new)})):
            yield f"`{new}` in {name} does not give `{expected}`"


def failed_tests(entry: Entry) -> Iterator[str]:
    """Writes an entry and runs the tests of its adapter. The test of its image needs the benchmark's harness."""
    with tempfile.TemporaryDirectory(prefix="inference-proofs-") as systems:
        tests = writer.write(entry, Path(systems)) / "tests"
        command = [sys.executable, "-B", "-m", "unittest", "discover", "-s", str(tests), "-p", "test_*_adapter.py"]
        ran = subprocess.run(command, env={"PATH": os.defpath}, capture_output=True, text=True, timeout=300, check=False)
    if ran.returncode != 0 or "Ran 0 tests" in ran.stderr:
        yield ran.stderr


def misdescribed_image(built: Entry, other: Entry) -> Iterator[str]:
    """Checks that cards are not written for an image that was built with another configuration."""
    with tempfile.TemporaryDirectory(prefix="inference-proofs-") as systems:
        writer.write(replace(built, image_digest=None), Path(systems))
        with contextlib.suppress(EntryError):
            writer.write(other, Path(systems))
            yield "cards were written for the image of another configuration"
        writer.write(built, Path(systems))


def example(configuration: Configuration) -> Entry:
    """Returns an entry whose pins are placeholders."""
    return Entry(
        name="obelysk",
        configuration=configuration,
        maintainer=Maintainer(handle="maintainer", organisation="owner"),
        repository="owner/obelysk",
        commit="0" * 40,
        date="2026-01-01",
        source_digest=f"sha256:{'1' * 64}",
        base_digest=f"sha256:{'2' * 64}",
        image_digest=f"sha256:{'3' * 64}",
    )


def main() -> None:
    """Checks every configuration on offer."""
    offered = itertools.product((False, True), SECURITY_LEVELS)
    entries = [example(Configuration(hidden=hidden, security=security, device="cuda:0")) for hidden, security in offered]
    try:
        found = [f"{entry.configuration}: {problem}" for entry in entries for problem in problems(writer.render(entry))]
        found += [*unnoticed_faults(writer.render(entries[0])), *failed_tests(entries[0]), *misdescribed_image(*entries[:2])]
    except EntryError as error:
        found = [str(error)]
    if found:
        sys.exit("\n".join(found))
    print(f"ok {len(entries)} configurations of the benchmark's entry")


if __name__ == "__main__":
    main()
