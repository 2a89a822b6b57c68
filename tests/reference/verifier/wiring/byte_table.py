"""Computes the true byte table, and compares the fixed columns with it."""

from functools import cache
from itertools import pairwise

import numpy as np

from ..gates.bus import BYTE_TABLE_COLUMNS, BYTE_TABLE_VARIABLES
from ..gates.circuit import GateCircuit
from ..gates.sampling import GUMBEL_INTERVALS, GUMBEL_OFFSET
from ..outcomes import require
from ..primitives.field import P
from ..primitives.integers import Array
from ..tables.noise import quantile
from .columns import FixedColumns

ROWS = 1 << BYTE_TABLE_VARIABLES


def check_byte_table(circuit: GateCircuit, columns: FixedColumns) -> None:
    expected = byte_columns() + (sampling_columns() if len(circuit.byte_table) > BYTE_TABLE_COLUMNS else [])
    for column, cells in zip(circuit.byte_table, expected, strict=True):
        require(np.array_equal(columns[column], cells), "the byte table is false")


def byte_columns() -> list[Array]:
    b, a = np.divmod(np.arange(ROWS), 256)
    x = a ^ b
    return [a % 16, a // 16, b % 16, b // 16, x % 16, x // 16, x // 128]


@cache
def sampling_columns() -> list[Array]:
    leading_zeros = [(0, 0)] + [(1 << (16 - limb.bit_length()), 16 - limb.bit_length()) for limb in range(1, ROWS)]
    # Each doubling of the distance from the nearer end has 128 nodes.
    distances = [(128 + node % 128) << (node // 128) for node in range(GUMBEL_INTERVALS + 1)]
    halves = [quantile(y) for y in distances], [quantile(2**40 - y) for y in distances]
    intervals = [(start + GUMBEL_OFFSET, (end - start) % P) for nodes in halves for start, end in pairwise(nodes)]
    intervals += [(0, 0)] * (ROWS - len(intervals))
    return [np.arange(ROWS) % 1024, *np.array(leading_zeros).T, *np.array(intervals).T]
