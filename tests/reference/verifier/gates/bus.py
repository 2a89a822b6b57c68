"""The tuples that no gate writes: the public wires, and the relations of the byte table."""

import struct
from enum import IntEnum

import numpy as np

from ..constraints.expression import Column, Expression
from ..primitives.field import P
from ..tables.lookup import Table

PUBLIC_WIRES = 16
BYTE_TABLE_VARIABLES = 16
BYTE_TABLE_COLUMNS = 7
SAMPLING_COLUMNS = 5
BYTE_RELATIONS = 6  # without those for sampling


class Address(IntEnum):
    """The address of each relation of the byte table."""

    LIMB = 16
    BYTES = 17
    NIBBLES = 18
    XOR = 19
    XOR_IN_NIBBLES = 20
    XOR_WITH_TOP_BIT = 21
    TEN_BITS = P - 3
    LEADING_ZEROS = P - 2
    GUMBEL = P - 1


def public_wires(output: bytes) -> Table:
    """Returns the table of `(address, v0, v1, v2, v3)` that the verifier writes."""
    words = [0, 1, *struct.unpack("<8I", output)]
    words += [0] * (PUBLIC_WIRES - len(words))
    rows = [(address, word % 2**16, word >> 16, 0, 0) for address, word in enumerate(words)]
    return Table(0, np.array(rows, dtype=np.int64).T)


def byte_table_tuples(columns: list[Column]) -> dict[Address, list[Expression]]:
    a_low, a_high, b_low, b_high, x_low, x_high, top_bit, *for_sampling = columns
    a = a_low + 16 * a_high
    b = b_low + 16 * b_high
    x = x_low + 16 * x_high
    tuples: dict[Address, list[Expression]] = {
        Address.LIMB: [a + 256 * b],
        Address.BYTES: [a, b],
        Address.NIBBLES: [a_low, a_high, b_low, b_high],
        Address.XOR: [a, b, x],
        Address.XOR_IN_NIBBLES: [a, b, x_low, x_high],
        Address.XOR_WITH_TOP_BIT: [a, b, x - 128 * top_bit, top_bit],
    }
    if for_sampling:
        ten_bits, power, zeros, start, rise = for_sampling
        tuples[Address.TEN_BITS] = [ten_bits]
        tuples[Address.LEADING_ZEROS] = [a + 256 * b, power, zeros]
        tuples[Address.GUMBEL] = [a + 256 * b, start, rise]
    return tuples
