"""Reads the rows of gates from tables in the contract's format, which protocol/cairo/compressed/src/plan.cairo explains."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

import z3

P = 2**31 - 1
MAX_WORK = 100_000_000

# The addresses of the byte table's relations.
LIMB, BYTES, NIBBLES, XOR, XOR_IN_NIBBLES, XOR_WITH_TOP_BIT = range(16, 22)
TEN_BITS, LEADING_ZEROS, GUMBEL = range(P - 3, P)
# The bits of each entry, for the relations that gates on words use.
BITS = {
    LIMB: [16],
    BYTES: [8, 8],
    NIBBLES: [4, 4, 4, 4],
    XOR: [8, 8, 8],
    XOR_IN_NIBBLES: [8, 8, 4, 4],
    XOR_WITH_TOP_BIT: [8, 8, 7, 1],
    TEN_BITS: [10],
}

Cells = tuple[int, ...]
# A polynomial mod p: the coefficient of each product of cells, as the residue that is nearest to 0.
Form = dict[Cells, int]
# The first coordinates of a wire. The others are 0.
Port = list[Form]


class Unproved(Exception):
    """The row may have a witness that does not compute its function."""


@dataclass(frozen=True)
class Lookup:
    relation: int
    entries: list[Form]  # without the zeros at the end


@dataclass(frozen=True)
class Row:
    ports: list[Port] = field(default_factory=list)
    lookups: list[Lookup] = field(default_factory=list)
    constraints: list[Form] = field(default_factory=list)

    def entries(self, *relations: int) -> list[list[Form]]:
        return [lookup.entries for lookup in self.lookups if lookup.relation in relations]

    def weakened(self) -> Iterator[tuple[str, "Row"]]:
        """Yields the row without each of its lookups and constraints in turn."""
        for k in range(len(self.lookups)):
            yield f"lookup {k}", replace(self, lookups=self.lookups[:k] + self.lookups[k + 1 :])
        for k in range(len(self.constraints)):
            yield f"constraint {k}", replace(self, constraints=self.constraints[:k] + self.constraints[k + 1 :])


def form(terms: Iterable[tuple[Cells, int]]) -> Form:
    total: Form = {}
    for cells, factor in terms:
        total[cells] = (total.get(cells, 0) + factor + P // 2) % P - P // 2
    return {cells: factor for cells, factor in total.items() if factor}


def combine(*parts: tuple[int, Form]) -> Form:
    return form((cells, scale * factor) for scale, part in parts for cells, factor in part.items())


def cells_of(*forms: Form) -> set[int]:
    return {cell for own in forms for cells in own for cell in cells}


def only_cell(own: Form) -> int | None:
    """Returns the cell that the form consists of, if it is no more than that."""
    match list(own.items()):
        case [((cell,), 1)]:
            return cell
    return None


def cell_bits(row: Row, words: list[Port]) -> dict[int, int]:
    """Returns the bits of each cell that a lookup has as an entry, or that is a limb of one of these words."""
    pairs = [(limb, 16) for word in words for limb in word]
    pairs += [pair for lookup in row.lookups for pair in zip(lookup.entries, BITS[lookup.relation], strict=False)]
    bits: dict[int, int] = {}
    for entry, own in pairs:
        if (cell := only_cell(entry)) is not None:
            bits[cell] = min(own, bits.get(cell, own))
    return bits


def require_small(own: Form, bits: dict[int, int]) -> None:
    """Two small forms are equal as integers if they are equal mod p."""
    if any(len(cells) > 1 for cells in own) or not cells_of(own) <= bits.keys():
        raise Unproved("a cell has no range")
    if sum(abs(factor) << (bits[cells[0]] if cells else 0) for cells, factor in own.items()) >= P // 2:
        raise Unproved("an equation may wrap")


class Facts:
    """What z3 may assume about a row's cells."""

    def __init__(self, logic: str, facts: list[z3.BoolRef]) -> None:
        self.logic = logic
        self.facts = facts
        if not self.allow(z3.BoolVal(True)):
            raise Unproved("the facts contradict each other, and so imply any claim")

    def allow(self, condition: z3.BoolRef) -> bool:
        # A solver that has been asked before would use a slower, incremental method.
        solver = z3.SolverFor(self.logic)
        solver.set("rlimit", MAX_WORK)
        solver.add(*self.facts, condition)
        answer = solver.check()
        # This must not pass for a control's failure.
        if answer == z3.unknown:
            raise RuntimeError(f"z3 gave up: {solver.reason_unknown()}")
        return bool(answer == z3.sat)

    def prove(self, *claims: z3.BoolRef) -> None:
        if self.allow(z3.Not(z3.And(*claims))):
            raise Unproved("z3 found another witness")


def numbers(source: str, table: str) -> Iterator[int]:
    found = re.search(rf"const {table}: .*? = \[(.*?)\];", source, re.DOTALL)
    assert found, f"there is no table {table}"
    return map(int, re.findall(r"\d+", found[1]))


def read_form(words: Iterator[int]) -> Form:
    terms: list[tuple[Cells, int]] = [((), next(words))]
    for _ in range(next(words)):
        factor, a, b = next(words), next(words), next(words)
        terms.append((tuple(sorted(cell for cell in (a, b) if cell)), factor))
    return form(terms)


def read_rows(source: str) -> list[Row]:
    """Returns the row of each block: the ports, lookups and constraints that share columns."""
    items: list[tuple[set[int], Row]] = []
    words = numbers(source, "LOOKUPS")
    for _size in words:
        count, numerator = next(words), read_form(words)
        address, *value = [read_form(words) for _ in range(count)][::-1]
        if cells_of(address):
            items.append((cells_of(address, numerator, *value), Row(ports=[value])))
        # Otherwise, only the byte table itself has a numerator.
        elif numerator == {(): 1}:
            items.append((cells_of(*value), Row(lookups=[Lookup(address[()] % P, value)])))
    words = numbers(source, "CONSTRAINTS")
    items += [(cells_of(own), Row(constraints=[own])) for own in (read_form(words) for _size in words)]

    blocks: list[set[int]] = []
    for cells, _ in items:
        blocks = [block for block in blocks if not block & cells] + [cells.union(*(block for block in blocks if block & cells))]
    rows = [Row() for _ in blocks]
    for cells, item in items:
        row = next(row for row, block in zip(rows, blocks, strict=True) if block & cells)
        row.ports.extend(item.ports)
        row.lookups.extend(item.lookups)
        row.constraints.extend(item.constraints)
    return rows
