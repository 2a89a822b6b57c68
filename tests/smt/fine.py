"""Shows that the sums of fine attention do not wrap in a text of any length (docs/specification/layer-features.md).

The solver's models have two keys, and its sums are opaque. This reads circuits whose products are multiplied out:

- The two relations of each softmax hold over the integers for up to `MAX_KEYS` keys, given all rows of the exported table.
- Each mix multiplies the weights of one such row with values and with their own coarse parts. That gives the bounds which
  gadgets.py assumes.
"""

import re
from dataclasses import dataclass, replace
from functools import cache

import z3
from circuits import Circuit, Interval, P, Table
from gadgets import ASSUMED_COARSE_MIX, ASSUMED_REST, CARRY, COARSE_UNIT
from lean import intervals, sibling
from variants import Cell, Fact, Terms, collect, facts, linear, require

# More than any row has, with its padding and its sink.
MAX_KEYS = 2**16
# The keys of the longest text, and a sink. Masked keys do not add to the slacks.
MAX_VISIBLE_KEYS = 2**15 + 1
# A weight is about this many times its step, which is `before - p`.
DECAY = 1024


@dataclass(frozen=True)
class Row:
    """A softmax's row: `sum p + below = mass` and `sum before - above = mass + 1`, mod p."""

    keys: int
    mass: int
    below: Interval
    above: Interval
    largest_step: int


@cache
def prove_steps(exponentials: Table) -> int:
    """Shows that a weight and its step bound each other. Returns the largest step."""
    pairs = {(p, before - p) for _, _, p, before in exponentials.rows()}
    require(all(p >= 0 and step >= 0 for p, step in pairs), "a weight or a step is negative")
    require(all(p <= DECAY * (step + 1) for p, step in pairs), "a weight is too large for its step")
    require(all((DECAY - 1) * (step - 1) <= p for p, step in pairs), "a step is too large for its weight")
    return max(step for _, step in pairs)


@cache
def can_wrap(row: Row) -> bool:
    """Asks whether both relations can hold mod p although one of them fails over the integers."""
    solver = z3.Solver()
    solver.set("rlimit", 10_000_000)
    weights, steps, below, above, first_wraps, second_wraps = (z3.FreshInt() for _ in range(6))
    for value, (low, high) in ((steps, (0, row.keys * row.largest_step)), (below, row.below), (above, row.above)):
        solver.add(low <= value, value <= high)
    solver.add(weights >= 0, weights <= DECAY * (steps + row.keys))
    solver.add(weights + below == row.mass + P * first_wraps)
    solver.add(weights + steps - above == row.mass + 1 + P * second_wraps)
    solver.add(z3.Or(first_wraps != 0, second_wraps != 0))
    answer = solver.check()
    require(answer != z3.unknown, "the solver gave no answer for a row")
    return bool(answer == z3.sat)


def prove_row(row: Row) -> None:
    require(row.below[0] == row.above[0] == 0, "the slacks of a row do not start at 0")
    require(not can_wrap(row), "the sums of a row can wrap")
    for control in (replace(row, keys=32 * row.keys), replace(row, above=(0, 2**21))):
        require(can_wrap(control), f"the control {control} cannot wrap")
    # The true slacks add up to one less than the steps.
    steps = row.mass // (DECAY - 1) + MAX_VISIBLE_KEYS
    require(steps - 1 <= min(row.below[1], row.above[1]), "a true slack can be out of range")


class Layer:
    """Finds the equations that the argument needs by their exact terms."""

    def __init__(self, circuit: Circuit) -> None:
        self.facts = facts(circuit)
        self.intervals = intervals(circuit)
        self.constraints = {fact.entries[0] for fact in self.facts if fact.table is None}
        self.lookups = {fact.entries: fact.table for fact in self.facts if fact.table}

    def largest_step(self, p: Cell) -> int:
        index, beyond, before = (sibling(p, suffix) for suffix in ("index", "beyond", "before"))
        if {linear({p: 1}), linear({before: 1})} <= self.constraints:
            # The key is masked.
            return 0
        entries = tuple(linear({cell: 1}) for cell in (index, beyond, p, before))
        require(entries in self.lookups, f"{p} is neither masked nor looked up")
        return prove_steps(self.lookups[entries])

    def check_softmax(self, relation: Fact, below: Cell) -> tuple[set[Cell], int]:
        """Returns the row's weights, and the bound of their sum."""
        above = sibling(below, "above")
        weights = relation.cells - {below}
        mass = -dict(relation.entries[0]).get((), 0)
        second = linear({sibling(p, "before"): 1 for p in weights} | {above: -1}, -mass - 1)
        require(
            relation.entries == (linear(dict.fromkeys(relation.cells, 1), -mass),) and second in self.constraints,
            f"{relation} is not the relation of a softmax",
        )
        prove_row(Row(MAX_KEYS, mass, self.intervals[below], self.intervals[above], max(map(self.largest_step, weights))))
        return weights, mass

    def check_mix(self, remainder: Terms, rows: list[tuple[set[Cell], int]]) -> None:
        """`remainder` is the entry of the carry's lookup: the whole sum, less 32 times the coarse sum and the carry."""
        products = frozenset(term for term in remainder if len(term[0]) > 1)
        # A weight's name sorts before that of an own value, but after that of an inherited one.
        pairs = [(sorted(monomial, key=lambda cell: not cell.name.endswith(".p")), k) for monomial, k in products]
        values = {cells[0]: cells[1] for cells, k in pairs if k == 1}
        coarse_values = {cells[0]: cells[1] for cells, k in pairs if k == -COARSE_UNIT}
        expected = [((p, v), 1) for p, v in values.items()] + [((p, v), -COARSE_UNIT) for p, v in coarse_values.items()]
        require(bool(values) and values.keys() == coarse_values.keys(), "the two sums of a mix have different weights")
        require(products == collect(list(expected)), "a mix has other products than one value for each weight")
        masses = [mass for weights, mass in rows if values.keys() <= weights]
        require(len(masses) == 1, f"{min(values)} is mixed with the weights of another row")
        for p, value in values.items():
            coarse = coarse_values[p]
            split = (linear({value: 1, coarse: -COARSE_UNIT}),)
            require(split in self.lookups and coarse in self.intervals, f"{coarse} is not the coarse part of {value}")
            require(covers(ASSUMED_COARSE_MIX, masses[0], self.intervals[coarse]), f"{coarse} has too many bits")
            require(covers(ASSUMED_REST, masses[0], self.lookups[split].columns[0].interval), f"the rest of {value} is too large")


def covers(assumed: Interval, mass: int, values: Interval) -> bool:
    """Returns whether the interval has every sum of such values, under weights that add up to at most `mass`."""
    return assumed[0] <= mass * min(values[0], 0) and mass * max(values[1], 0) <= assumed[1]


def is_fine(circuit: Circuit) -> bool:
    return any(re.fullmatch(CARRY, name) for name in circuit.columns)


def check(circuit: Circuit) -> None:
    layer = Layer(circuit)
    rows = []
    remainders = []
    for fact in layer.facts:
        cells = fact.cells
        if fact.table is None:
            rows += [layer.check_softmax(fact, cell) for cell in cells if re.fullmatch(r"mass\.\d+\.below", cell.name)]
        elif len(cells) > 1:
            of_mix = [cell.name for cell in cells if cell.name.startswith("mix.")]
            if of_mix and all(re.fullmatch(CARRY, name) for name in of_mix):
                remainders.append(fact.entries[0])
    carries = sum(cell.name.endswith(".carry.0") for cell in layer.intervals)
    require(0 < len(remainders) == carries, "a carry does not have exactly one remainder")
    for remainder in remainders:
        layer.check_mix(remainder, rows)
