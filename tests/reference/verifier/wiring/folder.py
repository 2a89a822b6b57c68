"""Reads the files of a tree's steps."""

from collections.abc import Iterator
from pathlib import Path

from .verify import StepFiles


def read_steps(folder: Path) -> Iterator[StepFiles]:
    """Reads one step at a time, because its columns can take gigabytes. Raises `OSError` if a number is missing."""
    count = sum(path.suffix == ".step" for path in folder.iterdir())
    for index in range(count):
        yield StepFiles((folder / f"{index}.step").read_bytes(), (folder / f"{index}.columns").read_bytes())
