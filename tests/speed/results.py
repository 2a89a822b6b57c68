"""Holds measurements, and saves them so that an interrupted run can be resumed."""

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from statistics import median
from typing import Any


@dataclass(frozen=True)
class Estimate:
    """A program's estimate of a row's CPU time."""

    core_seconds: float
    counts: dict[str, float] = field(default_factory=dict)
    """The quantities that were multiplied by settings of configs/cpu-prices.toml. Only rows with counts are fitted."""


@dataclass(frozen=True)
class Cost:
    """One run of one row."""

    core_seconds: float
    seconds: float
    total_core_seconds: float
    """With loading the model and generating the text."""
    peak_memory_bytes: float
    proof_bytes: float = 0
    verify_seconds: float = 0
    estimate: Estimate | None = None
    details: dict[str, float] = field(default_factory=dict)

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> "Cost":
        return replace(cls(**fields), estimate=fields["estimate"] and Estimate(**fields["estimate"]))

    @classmethod
    def median(cls, runs: list["Cost"]) -> "Cost":
        """Returns the median of each figure, with the last run's estimate."""
        figures = [asdict(run) for run in runs]
        names = figures[0].keys() - {"estimate", "details"}
        medians = {name: median(run[name] for run in figures) for name in names}
        details = {name: median(run.details[name] for run in runs) for name in runs[0].details}
        return cls(**medians, estimate=runs[-1].estimate, details=details)


class Results:
    """The runs of each program and row. A program is known by its path."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._runs: dict[str, dict[str, list[Any]]] = json.loads(path.read_text()) if path and path.exists() else {}

    def runs(self, binary: Path, row: str) -> list[Cost]:
        return [Cost.from_json(run) for run in self._runs.get(str(binary), {}).get(row, [])]

    def medians(self, binary: Path) -> dict[str, Cost]:
        return {row: Cost.median(self.runs(binary, row)) for row in self._runs.get(str(binary), {})}

    def forget(self, binary: Path, row: str) -> None:
        self._runs.get(str(binary), {}).pop(row, None)

    def add(self, binary: Path, row: str, cost: Cost) -> None:
        self._runs.setdefault(str(binary), {}).setdefault(row, []).append(asdict(cost))
        if self._path:
            partial = self._path.with_name(f"{self._path.name}.partial")
            partial.write_text(json.dumps(self._runs, indent=1) + "\n")
            partial.replace(self._path)
