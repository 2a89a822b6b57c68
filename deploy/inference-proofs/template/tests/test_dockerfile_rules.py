"""Checks the Dockerfiles with the benchmark's own rules. Needs its harness."""

from pathlib import Path

from iproofs.provenance import dockerfile_problems

ENTRY = Path(__file__).resolve().parent.parent


def test_dockerfiles_have_no_problems() -> None:
    lock = (ENTRY / "inputs.lock").read_text(encoding="utf-8")
    for path in ENTRY.glob("Dockerfile*"):
        assert dockerfile_problems(path.read_text(encoding="utf-8"), lock) == []
