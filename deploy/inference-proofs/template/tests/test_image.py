"""Checks the Dockerfile with the benchmark's own rules. Needs its harness."""

from pathlib import Path

from iproofs.provenance import dockerfile_problems

ENTRY = Path(__file__).resolve().parent.parent


def test_dockerfile_has_no_problems() -> None:
    dockerfile, lock = ((ENTRY / name).read_text(encoding="utf-8") for name in ("Dockerfile", "inputs.lock"))
    assert dockerfile_problems(dockerfile, lock) == []
