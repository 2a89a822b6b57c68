"""Reads exported fixed columns, and ties them to the root of a valid proof."""

from ..constraints.expression import Column
from ..gates.circuit import GateCircuit
from ..gates.verify import ColumnClaims
from ..inputs.reader import Reader
from ..outcomes import Rejected, require
from ..primitives.integers import Array
from ..primitives.multilinear import integer_extension

FixedColumns = dict[Column, Array]


def read_columns(circuit: GateCircuit, file: bytes) -> FixedColumns:
    reader = Reader(file, Rejected)
    fixed = circuit.columns[circuit.witness_columns :]
    columns = {column: reader.symbols("fixed column", 1 << column.variables) for column in fixed}
    require(reader.remaining == 0, "the fixed columns have trailing bytes")
    return columns


def check_committed(columns: FixedColumns, claims: ColumnClaims) -> None:
    """Shows that these are the proof's committed columns, unless they were chosen to agree with them at its point."""
    for column, cells in columns.items():
        value = integer_extension(cells, claims.point[: column.variables])
        require(value == claims.values[column.index], f"column {column.index} is not the one that the key commits to")
