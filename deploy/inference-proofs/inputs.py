#!/usr/bin/env python3
"""Lists what the image build downloaded, with digests: the source, the Python wheels and the crates.

Usage: inputs.py inputs.lock PIP_REPORT Cargo.lock >inputs.json

PIP_REPORT is the file that `pip install --report` wrote.
"""

import json
import sys
import tomllib
from pathlib import Path

Input = dict[str, str]


def locked(lock: str) -> list[Input]:
    """Returns the entries of inputs.lock, whose lines have a name, a URL and a digest, separated by tabs."""
    lines = [line for line in lock.splitlines() if line.strip() and not line.startswith("#")]
    return [dict(zip(("name", "url", "digest"), line.split("\t"), strict=True)) for line in lines]


def wheels(report: str) -> list[Input]:
    """Returns the wheels that pip installed."""
    return [
        {
            "name": f"{wheel['metadata']['name']}-{wheel['metadata']['version']}",
            "url": wheel["download_info"]["url"],
            "digest": f"sha256:{wheel['download_info']['archive_info']['hashes']['sha256']}",
        }
        for wheel in json.loads(report)["install"]
    ]


def crates(lock: str) -> list[Input]:
    """Returns the registry crates in Cargo.lock. Workspace crates are not listed."""
    fetched = [package for package in tomllib.loads(lock)["package"] if "checksum" in package]
    names = [(package["name"], f"{package['name']}-{package['version']}", package["checksum"]) for package in fetched]
    return [
        {"name": full_name, "url": f"https://static.crates.io/crates/{name}/{full_name}.crate", "digest": f"sha256:{digest}"}
        for name, full_name, digest in names
    ]


if __name__ == "__main__":
    lock, report, cargo_lock = (Path(name).read_text(encoding="utf-8") for name in sys.argv[1:])
    json.dump({"inputs": [*locked(lock), *wheels(report), *crates(cargo_lock)]}, sys.stdout, indent=2)
