"""The circuit of a span, and the steps that build it."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from ..inputs.model import Blocks, Model
from ..outcomes import require
from ..primitives.field import P
from ..primitives.integers import ceil_div, lg
from ..tables.lookup import Table, unsigned_range
from .expression import Column, Expression, Sent, expression
from .interval import Interval
from .items import Z_IN, Constraint, Evaluation, Factor, IndexedBlock, Lookup, Matrix, Point, Product, Relation
from .system import ConstraintSystem


@dataclass(frozen=True)
class StateColumns:
    """The columns that stand for consecutive blocks of a layer's state. One column can stand for several."""

    columns: list[Column]
    cells: int | None = None  # of a delta slice's whole state; those of pages depend on the text
    first_cell: int = 0


@dataclass(frozen=True)
class SegmentItems:
    """Where the current segment starts in each list, and the items that shortening treats specially."""

    first_lookup: int = 0
    first_constraint: int = 0
    first_product: int = 0
    first_relation: int = 0
    gains: list[Column] = field(default_factory=list)
    claimed: dict[Sent, Evaluation] = field(default_factory=dict)
    boundary_columns: dict[int, list[Column]] = field(default_factory=dict)  # by boundary value, incoming or outgoing


class Circuit(ConstraintSystem):
    def __init__(self, model: Model, tau: int, *, merged: bool) -> None:
        super().__init__()
        self.model = model
        self.tau = tau  # the variables of a token block; in the head, of a block of checked rows
        self.merged = merged
        self.matrices: list[Matrix] = []
        self.claims: list[Sent] = []
        self.products: list[Product] = []
        self.weight_rows_by_segment: list[int] = []
        self.deferred_outputs: dict[int, list[Evaluation]] = {}
        # In a link, both have an entry for each layer with a state.
        self.own_states: list[StateColumns] = []
        self.parent_states: list[StateColumns] = []
        self.indexed_blocks: list[IndexedBlock] = []
        self.segment = SegmentItems()
        self._tiles = 0

    def over(self, variables: int) -> Scope:
        return Scope(self, variables)

    def declare(self, table: Table) -> int:
        """Returns the table's number, after appending it if it is new."""
        for number, known in enumerate(self.tables):
            if known is table or np.array_equal(known.columns, table.columns):
                return number
        self.tables.append(table)
        return len(self.tables) - 1

    def tag(self, table: int) -> int:
        return table + 1 if self.merged else super().tag(table)

    def matrix(self, inputs: int, outputs: int) -> Matrix:
        self.matrices.append(Matrix(inputs, outputs, Sent("weight claims", len(self.matrices))))
        self._tiles += (inputs * outputs) >> self.model.tile_log
        return self.matrices[-1]

    def matrix_blocks(self, inputs: int, outputs: Blocks) -> list[Matrix]:
        return [self.matrix(inputs, 1 << outputs.log) for _ in range(outputs.count)]

    def entry(self) -> Sent:
        """Appends a claim without a relation. Something else must prove it."""
        self.claims.append(Sent("claims", len(self.claims)))
        return self.claims[-1]

    def claim(self, blocks: list[Column], point: Point, *, padding: int = 0) -> Sent:
        claim = self.entry()
        evaluation = self.segment.claimed[claim] = Evaluation(blocks, point, padding=padding)
        self.relate([evaluation], claim)
        return claim

    def product(self, variables: int, *factors: Factor) -> Sent:
        self.products.append(Product(variables, factors))
        return Sent("accumulators", len(self.products) - 1)

    def relate(self, left: list[Evaluation], right: Expression | int) -> None:
        self.relations.append(Relation(left, expression(right)))

    def relate_input(self, index: int, copy: list[Column]) -> None:
        """Ties a copy to an incoming boundary value, or to the output of the layer before it in the span."""
        self.segment.boundary_columns.setdefault(index, []).extend(copy)
        if index in self.deferred_outputs:
            output = [
                Evaluation(term.blocks, tuple(Z_IN[k] for _, k in term.point), -term.coefficient)
                for term in self.deferred_outputs.pop(index)
            ]
            self.relate([Evaluation(copy, Z_IN), *output], 0)
        else:
            self.relate([Evaluation(copy, Z_IN)], Sent("in", index))

    def relate_output(self, index: int, output: list[Evaluation]) -> None:
        self.segment.boundary_columns.setdefault(index, []).extend(block for term in output for block in term.blocks)
        if self.merged:
            self.deferred_outputs[index] = output
        else:
            self.relate(output, Sent("out", index))

    def start_segment(self) -> None:
        """Fills the last row of weights, because each segment's weights start a new one."""
        if free_slots := -self._tiles % self.model.slots_per_row:
            self.matrix(1 << self.model.tile_inputs_log, free_slots << self.model.tile_outputs_log)
        self._tiles = 0
        self.segment = SegmentItems(len(self.lookups), len(self.constraints), len(self.products), len(self.relations))

    def end_segment(self) -> None:
        require(self._tiles <= 2**22, "a segment has too many tiles")
        self.weight_rows_by_segment.append(ceil_div(self._tiles, self.model.slots_per_row))

    def finish(self) -> None:
        for index in sorted(self.deferred_outputs):
            self.relate(self.deferred_outputs[index], Sent("out", index))
        for number, table in enumerate(self.tables):
            self.multiplicities.append(self.over(table.variables).column())
            lookups = sum(1 << lookup.variables for lookup in self.lookups if lookup.table == number)
            require(lookups + (1 << table.variables) < P, "a table has so many lookups that false ones could cancel")


@dataclass(frozen=True)
class Scope:
    """Appends columns, lookups and constraints with one number of variables: the specification's `over n`."""

    circuit: Circuit
    variables: int

    def column(self, interval: Interval | None = None) -> Column:
        column = Column(len(self.circuit.columns), self.variables)
        self.circuit.columns.append(column)
        if interval is not None:
            self.bound(column, interval)
        return column

    def columns(self, count: int) -> list[Column]:
        return [self.column() for _ in range(count)]

    def lookup(self, table: Table, *entries: Expression, mask: Expression | int = 1) -> None:
        assert len(entries) == len(table.columns)
        self.circuit.lookups.append(Lookup(self.circuit.declare(table), self.variables, entries, expression(mask)))

    def in_range(self, value: Expression, bits: int, *, mask: Expression | int = 1) -> None:
        self.lookup(unsigned_range(bits), value, mask=mask)

    def bound(self, value: Expression, interval: Interval) -> None:
        size = interval.high - interval.low + 1
        self.in_range(value - interval.low, lg(size))
        if size != 1 << lg(size):
            self.in_range(interval.high - value, lg(size))

    def rounds_to(self, value: Expression, result: Expression, bits: int) -> None:
        """States that `result` is `value / 2^bits`, rounded to nearest, by a range check of the remainder."""
        self.in_range(value + (1 << (bits - 1)) - (result << bits), bits)

    def zero(self, value: Expression) -> None:
        self.circuit.constraints.append(Constraint(self.variables, value))
