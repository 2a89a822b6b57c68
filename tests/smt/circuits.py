"""Reads the tables and circuits that `protocol/examples/export_circuits` prints."""

import copy
import itertools
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

P = 2**31 - 1
# Maps the sorted variables of each monomial to its coefficient.
Polynomial = dict[tuple[int, ...], int]
Interval = tuple[int, int]
# A listed column is stated exactly on this many of its longest linear pieces.
MAX_PIECES = 3


@dataclass(frozen=True)
class Field:
    """Adjacent bits of a row's index that every affine column reads as one number."""

    start: int
    bits: int


@dataclass(frozen=True)
class Piece:
    """Rows from `start` to `end`, inclusive, on which a column is `value + step * (row - start)`."""

    start: int
    end: int
    value: int
    step: int


class TableColumn:
    """Either affine in the bits of the row's index, or listed row by row."""

    def __init__(self, exported: dict[str, Any]) -> None:
        self.listed: list[int] | None = exported.get("values")
        self.offset: int = exported.get("offset", 0)
        self.weights: list[int] = exported.get("weights", [])

    @cached_property
    def values(self) -> list[int]:
        if self.listed is not None:
            return self.listed
        values = [self.offset]
        for weight in self.weights:
            values += [value + weight for value in values]
        return values

    @cached_property
    def interval(self) -> Interval:
        if self.listed is not None:
            return min(self.listed), max(self.listed)
        return self.offset + sum(w for w in self.weights if w < 0), self.offset + sum(w for w in self.weights if w > 0)

    @cached_property
    def first_zero(self) -> int:
        return self.values.index(0) if 0 in self.values else len(self.values)

    @cached_property
    def pieces(self) -> list[Piece]:
        pieces: list[Piece] = []
        start = 0
        for step, run in itertools.groupby(b - a for a, b in itertools.pairwise(self.values)):
            end = start + len(list(run))
            pieces.append(Piece(start, end, self.values[start], step))
            start = end
        return sorted(pieces, key=lambda piece: piece.start - piece.end)[:MAX_PIECES]


class Table:
    """A lookup table. Every fact about a listed column that a query uses is computed here from all its rows."""

    def __init__(self, exported: dict[str, Any]) -> None:
        self.log_size: int = exported["log_size"]
        self.first_row: int = exported["first_row"]
        self.columns = [TableColumn(column) for column in exported["columns"]]
        self.listed = [k for k, column in enumerate(self.columns) if column.listed is not None]

    def rows(self) -> set[tuple[int, ...]]:
        return set(zip(*(column.values[self.first_row :] for column in self.columns), strict=True))

    @cached_property
    def fields(self) -> list[Field]:
        affine = [column.weights for column in self.columns if column.listed is None]
        starts = [bit for bit in range(self.log_size) if bit == 0 or any(w[bit] != 2 * w[bit - 1] for w in affine)]
        return [Field(start, end - start) for start, end in itertools.pairwise([*starts, self.log_size])]

    @cached_property
    def functions_of_first_column(self) -> list[int]:
        """The listed columns that are equal in any two rows whose first column is equal."""
        keys = self.columns[0].values
        distinct = len(set(keys))
        return [k for k in self.listed if len(set(zip(keys, self.columns[k].values, strict=True))) == distinct]

    @cached_property
    def falling_pairs(self) -> list[tuple[int, int]]:
        """The pairs (j, k) of listed columns where column j in any row is at least column k in every later row."""

        def falls(j: int, k: int) -> bool:
            least_so_far = itertools.accumulate(self.columns[j].values, min)
            return all(least >= later for least, later in zip(least_so_far, self.columns[k].values[1:], strict=False))

        return [(j, k) for j in self.listed for k in self.listed if falls(j, k)]


@dataclass(frozen=True)
class Equation:
    """A lookup of `entries` in `table`. Without a table, a constraint: its only entry is zero mod p."""

    table: Table | None
    entries: list[Polynomial]
    variables: frozenset[int]


@dataclass(frozen=True)
class Variable:
    """A cell of a committed column, or a row of a sum, which is some function of the weights and of the columns that it reads.

    A variant has weights and boundary cells in place of sums.
    """

    name: str
    row: int
    column: int | None
    reads: frozenset[int]


def read_polynomial(monomials: list[list[int]]) -> Polynomial:
    total: Polynomial = {}
    for coefficient, *factors in monomials:
        key = tuple(sorted(factors))
        total[key] = total.get(key, 0) + coefficient
    return {key: coefficient for key, coefficient in total.items() if coefficient}


def read_equation(table: Table | None, entries: list[list[list[int]]]) -> Equation:
    polynomials = [read_polynomial(entry) for entry in entries]
    return Equation(table, polynomials, frozenset(v for polynomial in polynomials for key in polynomial for v in key))


class Circuit:
    """The equations of one segment, row by row."""

    def __init__(self, exported: dict[str, Any], tables: list[Table]) -> None:
        self.model: str = exported["model"]
        self.segment: str = exported["segment"]
        self.control: bool = exported["control"]
        self.stated_token: int | None = exported["stated_token"]
        self.columns: list[str] = exported["columns"]
        self.inputs: list[int] = exported["inputs"]
        self.multiplicities: list[int] = exported["multiplicities"]
        self.assumed: dict[int, Interval] = {}  # bounds on rows of sums
        self.variables: list[Variable] = []
        for variable in exported["variables"]:
            if "column" in variable:
                column = variable["column"]
                self.variables.append(Variable(self.columns[column], variable["row"], column, frozenset([column])))
            elif "name" in variable:
                self.variables.append(Variable(variable["name"], variable["row"], None, frozenset()))
            else:
                summed = exported["sums"][variable["sum"]]
                self.variables.append(Variable(summed["name"], variable["row"], None, frozenset(summed["reads"])))
        self.equations = [read_equation(None, [constraint]) for constraint in exported["constraints"]]
        self.equations += [read_equation(tables[lookup["table"]], lookup["tuple"]) for lookup in exported["lookups"]]

    def __str__(self) -> str:
        return f"{self.segment} of {'the control ' if self.control else ''}model ({self.model})"

    @cached_property
    def coarse_sums(self) -> dict[int, int]:
        """Maps each row of a weighted sum of fine attention to the same row of its sum over the coarse values."""
        sums = {(variable.name, variable.row): v for v, variable in enumerate(self.variables) if variable.column is None}
        coarse = ((name.removesuffix(".coarse"), row, v) for (name, row), v in sums.items() if name.endswith(".coarse"))
        return {sums[f"{mix}.sum", row]: v for mix, row, v in coarse}

    @cached_property
    def intervals(self) -> dict[int, Interval]:
        """For each cell that one equation bounds by itself, an interval that holds a representative of its value mod p."""
        found: dict[int, Interval] = {}
        for equation in self.equations:
            for k, entry in enumerate(equation.entries):
                terms = [key for key in entry if key]
                if not terms or len(terms) > 2:
                    continue
                cell = terms[0][0]
                if equation.table is None and entry == {(cell, cell): 1, (cell,): -1}:
                    # In a field, x^2 - x has no other roots.
                    found[cell] = (0, 1)
                elif equation.table is not None and terms == [(cell,)] and abs(entry[(cell,)]) == 1:
                    low, high = sorted(entry[(cell,)] * (end - entry.get((), 0)) for end in equation.table.columns[k].interval)
                    if cell not in found or high - low < found[cell][1] - found[cell][0]:
                        found[cell] = (low, high)
        return found


class Variant:
    """A lean or shortened circuit, and the original whose values it must admit."""

    def __init__(self, exported: dict[str, Any], tables: list[Table]) -> None:
        self.change: str = exported["change"]
        self.original = Circuit(exported["original"], tables)
        self.changed = Circuit(exported["changed"], tables)
        # For each changed column, a mask of the variables that it has lost. Its cells keep their original rows.
        self.dropped: list[int] = exported["dropped"]
        # The most keys in a row of a lean softmax, in any statement.
        self.max_keys: int = exported.get("max_keys", 0)


class Link:
    """The layer of a link of a continued proof, whose own rows lie in one token block."""

    def __init__(self, exported: dict[str, Any], tables: list[Table]) -> None:
        self.own = Circuit(exported["own"]["circuit"], tables)
        self.block_log: int = exported["own"]["block_log"]
        # The layer of one proof of the whole text, if that has one token block too.
        original = exported["original"]
        self.original = Circuit(original["circuit"], tables) if original else None
        self.original_block_log: int = original["block_log"] if original else 0
        # The own rows are those from `inherited` to before `end`.
        self.inherited: int = exported["inherited"]
        self.end: int = exported["end"]
        self.window: int = exported["window"]
        self.heads_log: int = exported["heads_log"]
        # For each block of a page, log2 of its channels.
        self.block_logs: list[int] = exported["block_logs"]
        self.control: bool = exported["control"]


class IndexedLayer:
    """The first rows of a layer with indexed scores, and of the plain layer of the same link. Neither has its relations."""

    def __init__(self, exported: dict[str, Any], tables: list[Table]) -> None:
        self.original = Circuit(exported["original"], tables)
        self.changed = Circuit(exported["changed"], tables)
        # The columns of indices that the histogram counts, and the most variables that the verifier lets it have.
        self.columns: list[int] = exported["columns"]
        self.max_index_log: int = exported["max_index_log"]
        # The p and before of each index. Both are 0 for larger ones.
        self.entries: tuple[tuple[int, int], ...] = tuple(zip(*exported["entries"], strict=True))


class HybridSlice:
    """A delta slice, or an attention slice with an output gate."""

    def __init__(self, exported: dict[str, Any], tables: list[Table]) -> None:
        self.circuit = Circuit(exported["circuit"], tables)
        self.has_parent: bool = exported["has_parent"]
        self.is_multiplied_out: bool = exported["purpose"] == "Sums"
        self.control = weakened(exported["circuit"], tables) if exported["purpose"] == "Control" else None


def weakened(exported: dict[str, Any], tables: list[Table]) -> Circuit:
    """Returns a control, whose affine tables have their first rows, and in which a far index need not have the decay 0."""
    tables = [table if table.listed else copy.copy(table) for table in tables]
    for table in tables:
        if not table.listed:
            table.first_row = 0
    circuit = Circuit(exported | {"control": True}, tables)
    far = {v for v, variable in enumerate(circuit.variables) if variable.name.endswith(".far")}
    circuit.equations = [equation for equation in circuit.equations if equation.table or far.isdisjoint(equation.variables)]
    return circuit


def read(lines: Iterable[str]) -> Iterator[Circuit | Variant | Link | IndexedLayer | HybridSlice]:
    tables: list[Table] = []
    for line in lines:
        exported = json.loads(line)
        if "table" in exported:
            tables.append(Table(exported["table"]))
        elif "variant" in exported:
            yield Variant(exported["variant"], tables)
        elif "link" in exported:
            yield Link(exported["link"], tables)
        elif "indexed" in exported:
            yield IndexedLayer(exported["indexed"], tables)
        elif "hybrid" in exported:
            yield HybridSlice(exported["hybrid"], tables)
        else:
            yield Circuit(exported["circuit"], tables)
