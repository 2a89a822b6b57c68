"""The constraint system of a shape, its two stacks, and the parameters of their opening."""

from ..constraints.layout import Stack
from ..constraints.system import ConstraintSystem
from ..primitives.integers import ceil_div, lg
from ..protocol.parameters import OpeningParameters
from .block import Block
from .bus import (
    BYTE_RELATIONS,
    BYTE_TABLE_COLUMNS,
    BYTE_TABLE_VARIABLES,
    SAMPLING_COLUMNS,
    Address,
    byte_table_tuples,
    public_wires,
)
from .rows import FROZEN_GATES, GATES

Shape = tuple[int, ...]  # the rows of each gate, or of each frozen one


class GateCircuit(ConstraintSystem):
    def __init__(self, shape: Shape, output: bytes) -> None:
        super().__init__()
        self.shape = shape
        self.output = output
        has_sampling = len(shape) > len(FROZEN_GATES)
        self.blocks = [
            (gate, Block(self, variables, gate.cells))
            for gate, rows in zip(GATES if has_sampling else FROZEN_GATES, shape, strict=True)
            for variables in reversed(range(rows.bit_length()))
            if rows >> variables & 1
        ]
        relations = len(Address) if has_sampling else BYTE_RELATIONS
        byte_table = Block(self, BYTE_TABLE_VARIABLES, relations)
        self.tables.append(public_wires(output))
        self.multiplicities += Block(self, self.tables[0].variables, 1).cells(1)
        self.witness_columns = len(self.columns)

        # All further columns are fixed.
        for gate, block in self.blocks:
            gate.steps(block)
        self.byte_table = [byte_table.column() for _ in range(BYTE_TABLE_COLUMNS + has_sampling * SAMPLING_COLUMNS)]
        for address, entries in byte_table_tuples(self.byte_table).items():
            byte_table.leaf(address, entries, *byte_table.cells(1))

        variables = [column.variables for column in self.columns]
        self.witness = Stack(variables[: self.witness_columns])
        self.fixed = Stack(variables[self.witness_columns :])
        row_log = min(lg(self.witness.size + self.fixed.size) - 7, 22)
        self.parameters = OpeningParameters(row_log, inverse_rate_log=2, queries=120, fold_bits=8, query_bits=20)

    def rows_of(self, stack: Stack) -> int:
        return ceil_div(stack.size, 1 << self.parameters.row_log)
