"""Shows that a lean layer admits exactly the values of the plain one (docs/specification/layer-groups.md).

Most equations of the two are equal. Each of the others must belong to a key, a softmax's row or a gate, for which a lemma is
proved from the exported tables and coefficients: on all rows of the tables, or with z3.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from functools import cache

import z3
from circuits import Circuit, Interval, P, Table, Variant
from variants import Cell, Fact, Terms, facts, linear, require


@dataclass(frozen=True)
class KeyTables:
    exponentials: Table
    overflows: Table


@dataclass(frozen=True)
class Row:
    """A softmax's row: `sum p + below = mass` and `sum before - mark * far - above = mass + 1`, mod p."""

    keys: int
    mass: int
    mark: int
    below: Interval
    above: Interval
    far: Interval
    largest_weight: int


def grouped(overflows: Table) -> dict[int, set[int]]:
    """Returns the overflows that the table admits with each value of its second entry."""
    groups = defaultdict(set)
    for overflow, flag in overflows.rows():
        groups[flag].add(overflow)
    return groups


@cache
def prove_key(plain: KeyTables, lean: KeyTables, step: int, mark: int) -> int:
    """Shows that both forms admit the same (score, p, before without its mark). Returns the largest weight.

    One unit of the index changes the overflow by `step`. A lean key has the plain flag as the top bit of its index.
    """
    rows = plain.exponentials.rows()
    indices = len(rows) // 2
    require(
        lean.exponentials.rows() == {(index + beyond * indices, p, before + beyond * mark) for index, beyond, p, before in rows},
        "the lean exponentials are not the plain ones with a mark",
    )
    require(
        all(beyond in (0, 1) and p >= 0 and 0 <= before <= 2 * p + 1 for _, beyond, p, before in rows),
        "a weight more than doubles",
    )
    plain_overflows = grouped(plain.overflows)
    lean_overflows = grouped(lean.overflows)
    for beyond, difference in {(beyond, before + beyond * mark - p) for _, beyond, p, before in rows}:
        admitted = {overflow + beyond * indices * step for overflow in lean_overflows[difference]}
        require(admitted == plain_overflows[beyond], f"a key with before - p = {difference} admits other scores")
    return max(p for _, _, p, _ in rows)


@cache
def can_miscount(row: Row) -> bool:
    """Asks whether `far` can differ from the number of marked keys. If not, the marks cancel and leave the plain relation."""
    solver = z3.Solver()
    solver.set("rlimit", 10_000_000)

    def integer(low: int, high: int) -> z3.ArithRef:
        value = z3.FreshInt()
        solver.add(low <= value, value <= high)
        return value

    marked = integer(0, row.keys)
    weights = integer(0, row.keys * row.largest_weight)
    before = z3.FreshInt()
    far = integer(*row.far)
    solver.add(before >= 0, before <= 2 * weights + row.keys)
    solver.add(weights + integer(*row.below) == row.mass + P * z3.FreshInt())
    solver.add(before + row.mark * (marked - far) - integer(*row.above) == row.mass + 1 + P * z3.FreshInt())
    solver.add(far != marked)
    answer = solver.check()
    require(answer != z3.unknown, "the solver gave no answer for a row")
    return bool(answer == z3.sat)


def prove_row(row: Row) -> None:
    require(row.far[0] <= 0 and row.keys <= row.far[1], "the true count of far keys can be out of range")
    require(not can_miscount(row), "a row admits a false count of far keys")
    for control in (replace(row, mark=row.mark // 2), replace(row, keys=4 * row.keys)):
        require(can_miscount(control), f"the control {control} admits no false count")


@cache
def prove_gate(bounds: Table, plain: Table, lean: Table) -> None:
    inputs = bounds.rows()
    require(lean.rows() == {row for row in plain.rows() if row[:1] in inputs}, "the lean activation admits other gates")


def sibling(cell: Cell, suffix: str) -> Cell:
    return Cell(f"{cell.name.rpartition('.')[0]}.{suffix}", cell.row)


def intervals(circuit: Circuit) -> dict[Cell, Interval]:
    return {Cell(circuit.variables[v].name, circuit.variables[v].row): interval for v, interval in circuit.intervals.items()}


class Comparison:
    """Removes the equations that each lemma explains from those that only one form has."""

    def __init__(self, variant: Variant) -> None:
        plain = set(facts(variant.original))
        lean = set(facts(variant.changed))
        self.max_keys = variant.max_keys
        self.intervals = intervals(variant.changed)
        self.common = plain & lean
        self.read_by_common = set[Cell]().union(*(fact.cells for fact in self.common))
        self.only_plain = plain - lean
        self.only_lean = lean - plain

    @staticmethod
    def take(pool: set[Fact], *entries: Terms) -> Table:
        """Removes the lookup of these entries, and returns its table."""
        tables = [fact.table for fact in pool if fact.table and fact.entries == entries]
        require(len(tables) == 1, f"expected exactly one {Fact(None, entries).cells} among the lookups that differ")
        pool.remove(Fact(tables[0], entries))
        return tables[0]

    def explain_key(self, before: Cell, mark: int) -> int:
        """Returns the key's largest weight."""
        index, beyond, p = (sibling(before, suffix) for suffix in ("index", "beyond", "p"))
        if all(Fact(None, (linear({cell: 1}),)) in self.common for cell in (p, before)):
            # The key is masked in both forms.
            return 0
        require(self.read_by_common.isdisjoint({index, before}), f"another equation reads {index} or {before}")
        difference = linear({before: 1, p: -1})
        overflow = next((fact.entries[0] for fact in self.only_lean if fact.entries[1:] == (difference,)), linear({}))
        plain = KeyTables(
            self.take(self.only_plain, *(linear({cell: 1}) for cell in (index, beyond, p, before))),
            self.take(self.only_plain, overflow, linear({beyond: 1})),
        )
        lean = KeyTables(
            self.take(self.only_lean, *(linear({cell: 1}) for cell in (index, p, before))),
            self.take(self.only_lean, overflow, difference),
        )
        own_terms = [monomial for monomial, _ in overflow if index in monomial or before in monomial]
        require(own_terms == [(index,)], f"the overflow of {index} is not linear in it")
        return prove_key(plain, lean, -dict(overflow)[index,], mark)

    def explain_row(self, relation: Fact) -> None:
        far = min(relation.cells, key=lambda cell: not cell.name.endswith(".far"))
        below, above = sibling(far, "below"), sibling(far, "above")
        coefficients = dict(relation.entries[0])
        mark = -coefficients.get((far,), 0)
        mass = -coefficients.get((), 0) - 1
        keys = relation.cells - {far, above}
        plain_terms = dict.fromkeys(keys, 1) | {above: -1}
        plain_relation = Fact(None, (linear(plain_terms, -mass - 1),))
        weights = {sibling(key, "p"): 1 for key in keys}
        require(
            relation.entries == (linear(plain_terms | {far: -mark}, -mass - 1),)
            and plain_relation in self.only_plain
            and Fact(None, (linear(weights | {below: 1}, -mass),)) in self.common,
            f"{relation} is not the relation of a softmax",
        )
        self.only_lean.remove(relation)
        self.only_plain.remove(plain_relation)
        self.take(self.only_lean, linear({far: 1}))
        largest_weight = max(self.explain_key(before, mark) for before in keys)
        prove_row(
            Row(self.max_keys, mass, mark, self.intervals[below], self.intervals[above], self.intervals[far], largest_weight)
        )

    def explain_gate(self, entries: tuple[Terms, ...]) -> None:
        prove_gate(
            self.take(self.only_plain, entries[0]), self.take(self.only_plain, *entries), self.take(self.only_lean, *entries)
        )


def check(variant: Variant) -> None:
    comparison = Comparison(variant)
    for relation in [fact for fact in comparison.only_lean if fact.table is None]:
        comparison.explain_row(relation)
    for lookup in list(comparison.only_lean):
        comparison.explain_gate(lookup.entries)
    for fact in comparison.only_plain:
        require(False, f"the lean layer lacks {fact}")
