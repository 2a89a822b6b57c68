"""Compares the prices of configs/cpu-prices.toml with measurements, and fits them.

There are about as many prices as rows, so the rows alone cannot determine them. The fit therefore scales all prices by one
factor, and then moves each only as far as the rows justify. A row's error in a fit without that row shows how well the
prices predict work that was not measured.
"""

import math
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import geometric_mean

from results import Cost

FILE = Path(__file__).resolve().parents[2] / "configs/cpu-prices.toml"
# The expected error of a measurement, and of a price relative to the others, as natural logarithms.
MEASUREMENT_ERROR = 0.1
PRICE_ERROR = 0.5
# The cost of a fit is smooth, and this many small steps reach its minimum.
STEPS = 2000
# `--check` fails if an estimate differs from its measurement by more than this share.
TOLERANCE = 0.3

Prices = dict[str, float]


@dataclass(frozen=True)
class Proof:
    """A measured proof, and its numbers of operations."""

    core_seconds: float
    counts: dict[str, float]

    def ratio(self, prices: Prices) -> float:
        """Returns the estimate over the measurement."""
        return 1e-9 * sum(prices[name] * count for name, count in self.counts.items()) / self.core_seconds


def read() -> Prices:
    return dict(tomllib.loads(FILE.read_text())["nanoseconds"])


def proofs_in(costs: dict[str, Cost]) -> dict[str, Proof]:
    return {
        row: Proof(cost.core_seconds, cost.estimate.counts)
        for row, cost in costs.items()
        if cost.estimate and "cell" in cost.estimate.counts
    }


def fit(proofs: list[Proof], start: Prices) -> Prices:
    """Minimises the squared logarithms of the rows' ratios and of the prices' changes, by gradient descent."""
    scale = 1 / geometric_mean(proof.ratio(start) for proof in proofs)
    prices = {name: price * scale for name, price in start.items()}
    stiffness = (MEASUREMENT_ERROR / PRICE_ERROR) ** 2
    for _ in range(STEPS):
        gradient = {name: stiffness * math.log(prices[name] / (scale * start[name])) for name in prices}
        for proof in proofs:
            ratio = proof.ratio(prices)
            for name, count in proof.counts.items():
                share = 1e-9 * prices[name] * count / (ratio * proof.core_seconds)
                gradient[name] += math.log(ratio) * share
        prices = {name: price * math.exp(-gradient[name] / len(proofs)) for name, price in prices.items()}
    return prices


def refit(costs: dict[str, Cost]) -> Iterator[str]:
    """Writes new prices to the file, and yields each row's ratio in a fit without that row."""
    proofs = proofs_in(costs)
    start = read()
    for row, proof in proofs.items():
        others = [other for name, other in proofs.items() if name != row]
        yield f"{row}: estimate over measurement {proof.ratio(fit(others, start)):.2f} in a fit without this row"
    settings = fit(list(proofs.values()), start)
    if "sample" in costs:
        settings["sample_core_seconds"] = costs["sample"].core_seconds
    if slowdowns := registration_slowdowns(costs):
        settings["slowdown"] = geometric_mean(slowdowns.values())
    text = FILE.read_text()
    for name, value in settings.items():
        text = re.sub(rf"^{name} = .*", f"{name} = {float(f'{value:.3g}')}", text, flags=re.MULTILINE)
    FILE.write_text(text)


def registration_slowdowns(costs: dict[str, Cost]) -> dict[str, float]:
    """Returns each registration's time over the library's estimate."""
    return {
        row: cost.core_seconds / cost.estimate.counts["slowdown"]
        for row, cost in costs.items()
        if cost.estimate and "slowdown" in cost.estimate.counts
    }


def ratios(costs: dict[str, Cost]) -> dict[str, float]:
    """Returns each row's estimate over its measurement, with the prices that the file has now."""
    prices = read()
    slowdown = tomllib.loads(FILE.read_text())["slowdown"]
    proofs = {row: proof.ratio(prices) for row, proof in proofs_in(costs).items()}
    return proofs | {row: slowdown / measured for row, measured in registration_slowdowns(costs).items()}
