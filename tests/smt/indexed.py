"""Shows that an indexed score admits exactly the weights of a plain one (docs/specification/indexed-scores.md).

Both forms read the score and the normaliser only through one polynomial, the *distance*. For each pair of p and before, this
computes the distances mod p with which either form admits it, from the exported coefficients and all rows of the tables. They
are a few thousand intervals, so every residue is covered without a solver.

It assumes what the histogram proves: that every index is within its bound, and that the products read its entries.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache
from itertools import groupby

from circuits import Circuit, IndexedLayer, Interval, P, Table
from lean import KeyTables, grouped, sibling
from variants import Cell, Fact, Terms, collect, facts, linear, require

# The score shifts at which a layer can be indexed.
SHIFTS = range(5, 13)

Weights = tuple[int, int]  # p and before
NO_WEIGHTS: Weights = (0, 0)
# The residues of the distance with which each pair of weights is admitted, in ascending intervals that do not touch.
Admitted = dict[Weights, list[Interval]]


@dataclass(frozen=True)
class IndexedKey:
    """`distance - step * index + offset` is one of the remainders, mod p."""

    step: int
    offset: int
    remainders: Table
    max_index_log: int
    entries: tuple[Weights, ...]


def merged(intervals: Iterable[Interval]) -> list[Interval]:
    union: list[Interval] = []
    for low, high in sorted(intervals):
        if union and low <= union[-1][1] + 1:
            union[-1] = (union[-1][0], max(high, union[-1][1]))
        else:
            union.append((low, high))
    return union


def runs(values: Iterable[int]) -> list[Interval]:
    return merged((value, value) for value in values)


def distances(indices: Iterable[Interval], step: int, remainders: list[Interval]) -> list[Interval]:
    """Returns the residues of `step * index + remainder`."""
    require(all(0 < step <= high - low + 1 for low, high in remainders), "the distances of two adjacent indices leave a gap")
    sums = [(step * first + low, step * last + high) for first, last in indices for low, high in remainders]
    return [(max(low - k * P, 0), min(high - k * P, P - 1)) for low, high in sums for k in range(low // P, high // P + 1)]


@cache
def admitted_by_plain(tables: KeyTables, step: int) -> Admitted:
    overflows = {beyond: runs(values) for beyond, values in grouped(tables.overflows).items()}
    indices = defaultdict(list)
    for index, beyond, p, before in tables.exponentials.rows():
        indices[beyond, (p, before)].append(index)
    found: Admitted = defaultdict(list)
    for (beyond, weights), values in indices.items():
        found[weights] += distances(runs(values), step, overflows[beyond])
    return {weights: merged(intervals) for weights, intervals in found.items()}


def admitted_by_indexed(key: IndexedKey) -> Admitted:
    remainders = runs(remainder - key.offset for (remainder,) in key.remainders.rows())
    require(len(key.entries) < 1 << key.max_index_log, "no index is beyond the entries")
    indices = defaultdict(list, {NO_WEIGHTS: [(len(key.entries), (1 << key.max_index_log) - 1)]})
    for weights, run in groupby(range(len(key.entries)), key=key.entries.__getitem__):
        indices[weights] += runs(run)
    return {weights: merged(distances(intervals, key.step, remainders)) for weights, intervals in indices.items()}


@cache
def prove_key(plain: KeyTables, key: IndexedKey) -> None:
    expected = admitted_by_plain(plain, key.step)
    require(admitted_by_indexed(key) == expected, "an indexed key admits other weights")
    # There are as many residues as pairs of an index and a remainder only if no two pairs share one.
    residues = sum(high - low + 1 for low, high in merged(interval for found in expected.values() for interval in found))
    require(residues == len(key.remainders.rows()) << key.max_index_log, "a distance has two indices")
    controls = {
        "one more bit of index": replace(key, max_index_log=key.max_index_log + 1),
        "one bit less": replace(key, max_index_log=key.max_index_log - 1),
        "another rounding": replace(key, offset=key.offset + 1),
    }
    for name, control in controls.items():
        require(admitted_by_indexed(control) != expected, f"the control with {name} admits the same weights")


def readers(circuit: Circuit) -> dict[Cell, set[Fact]]:
    found = defaultdict(set)
    for fact in facts(circuit):
        for cell in fact.cells:
            found[cell].add(fact)
    return found


def difference(left: Terms, right: Terms) -> Terms:
    return collect([*left, *((monomial, -coefficient) for monomial, coefficient in right)])


class Comparison:
    """Finds all equations that read the cells of a key, and requires that they have the form which the lemma assumes."""

    def __init__(self, layer: IndexedLayer) -> None:
        self.layer = layer
        self.plain = readers(layer.original)
        self.indexed = readers(layer.changed)

    def check_key(self, index: Cell) -> int | None:
        """Returns the step of the index, unless the key is masked."""
        cells = [index, *(sibling(index, suffix) for suffix in ("beyond", "p", "before"))]
        plain = set[Fact]().union(*(self.plain[cell] for cell in cells))
        require(len(self.indexed[index]) == 1, f"{index} is not read by exactly one equation")
        (fact,) = self.indexed[index]
        if fact.table is None:
            require(plain == {Fact(None, (linear({cell: 1}),)) for cell in cells[2:]}, f"only one form masks {index}")
            self.check_masked(index, fact.entries[0])
            return None
        require(len(fact.entries) == 1, f"the lookup of {index} has several entries")
        return self.check_visible(cells, plain, fact.table, fact.entries[0])

    def check_masked(self, index: Cell, constraint: Terms) -> None:
        value = -dict(constraint).get((), 0)
        entries = self.layer.entries
        require(constraint == linear({index: 1}, -value), f"the mask does not fix {index}")
        # The smallest histogram has only the rows of the entries.
        require(0 <= value < len(entries) and entries[value] == NO_WEIGHTS, f"the masked key {index} has weights")

    def check_visible(self, cells: list[Cell], plain: set[Fact], remainders: Table, remainder: Terms) -> int:
        index, beyond, *_ = cells
        lookups = {fact.entries: fact.table for fact in plain if fact.table}
        row = tuple(linear({cell: 1}) for cell in cells)
        flagged = [entries for entries in lookups if entries[1:] == (linear({beyond: 1}),)]
        require(len(plain) == 2 and row in lookups and len(flagged) == 1, f"{index} lacks the two lookups of a plain key")
        overflow = flagged[0][0]
        own_terms = [monomial for monomial, _ in overflow if not set(monomial).isdisjoint(cells)]
        require(own_terms == [(index,)], f"the overflow of {index} is not linear in it")
        constant = difference(remainder, overflow)
        offset = dict(constant).get((), 0)
        require(constant == linear({}, offset), f"the two forms of {index} read different distances")
        step = -dict(overflow)[index,]
        key = IndexedKey(step, offset, remainders, self.layer.max_index_log, self.layer.entries)
        prove_key(KeyTables(lookups[row], lookups[flagged[0]]), key)
        return step


def check(layer: IndexedLayer) -> int:
    """Returns the layer's score shift."""
    comparison = Comparison(layer)
    columns = set(layer.columns)
    steps = {comparison.check_key(Cell(cell.name, cell.row)) for cell in layer.changed.variables if cell.column in columns}
    visible = [step for step in steps if step is not None]
    require(len(steps) == 2 and len(visible) == 1, "expected masked keys, and visible keys with one shift")
    return visible[0].bit_length() - 1
