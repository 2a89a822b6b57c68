"""The row of each of the six frozen gates, and the list of all gates."""

from collections.abc import Callable
from dataclasses import dataclass

from ..constraints.expression import Expression
from .block import Block
from .bus import Address
from .sampling import gumbel, philox
from .words import ByteLookup, byte_lookups, carries, word, xor

LIMB_SUM_OF_P = 98302


def multiply_and_add(block: Block) -> None:
    a, b, c, result = (block.cells(4) for _ in range(4))
    k = block.coefficient = block.column()
    for operand in (a, b, c):
        block.read(operand)
    block.port(result)
    # The product's coefficient of u^2 = 2 + i is x + y i.
    x = a[2] * b[2] - a[3] * b[3]
    y = a[2] * b[3] + a[3] * b[2]
    product = (
        a[0] * b[0] - a[1] * b[1] + 2 * x - y,
        a[0] * b[1] + a[1] * b[0] + 2 * y + x,
        a[0] * b[2] - a[1] * b[3] + a[2] * b[0] - a[3] * b[1],
        a[0] * b[3] + a[1] * b[2] + a[2] * b[1] + a[3] * b[0],
    )
    for i in range(4):
        block.zero(product[i] + k * c[i] - result[i])


def coordinates(block: Block) -> None:
    element = block.cells(4)
    block.port(element)
    for coordinate in element:
        block.port([coordinate])


def encode(block: Block) -> None:
    low, high, inverse = block.cells(3)
    block.port([low + (high << 16)])
    block.port([low, high])
    for limb in (low, high, high + 2**15):
        block.leaf(Address.LIMB, [limb])
    block.zero((LIMB_SUM_OF_P - low - high) * inverse - 1)


def split_into_bytes(block: Block) -> None:
    whole = word(block, 8)
    block.port(whole.limbs)
    for byte in whole.bytes:
        block.port([byte])
    for lookup in byte_lookups(whole):
        block.leaf(lookup.address, lookup.entries)


def xor_of_three(block: Block) -> None:
    a, b, c = (word(block, 8) for _ in range(3))
    partial, first_lookups = xor(block, a, b)
    result, second_lookups = xor(block, partial, c)
    for operand in (a, b, c):
        block.read(operand.limbs)
    block.port(result.limbs)
    for lookup in first_lookups + second_lookups:
        block.leaf(lookup.address, lookup.entries)


def mix(block: Block) -> None:
    """Blake2s's G. Its four steps are alike, with the halves of the state swapped after each."""
    a, b, c, d, x, y = (word(block, bits) for bits in (16, 8, 16, 8, 16, 16))
    for operand in (a, b, c, d, x, y):
        block.read(operand.limbs)
    lookups: list[ByteLookup] = []
    all_carries: list[Expression] = []
    for message, rotation in (([x], 16), ([], 12), ([y], 8), ([], 7)):
        total = word(block, 8)
        all_carries += carries(total, [a, b, *message])
        rotated, xor_lookups = xor(block, d, total, rotation)
        lookups += xor_lookups
        a, b, c, d = c, rotated, total, b
    block.port(a.limbs, b.limbs, c.limbs, d.limbs)
    for lookup in lookups:
        block.leaf(lookup.address, lookup.entries)
    block.leaf(Address.NIBBLES, all_carries[:4])
    block.leaf(Address.NIBBLES, all_carries[4:])


@dataclass(frozen=True)
class Gate:
    cells: int
    steps: Callable[[Block], None]
    word_ports: range  # the ports that carry words


MULTIPLY_AND_ADD = Gate(16, multiply_and_add, range(0))
COORDINATES = Gate(4, coordinates, range(0))
ENCODE = Gate(3, encode, range(1, 2))
BYTES = Gate(4, split_into_bytes, range(1))
XOR = Gate(20, xor_of_three, range(4))
MIX = Gate(54, mix, range(10))
PHILOX = Gate(420, philox, range(10))
GUMBEL = Gate(33, gumbel, range(1))

# In the order of a shape.
FROZEN_GATES = (MULTIPLY_AND_ADD, COORDINATES, ENCODE, BYTES, XOR, MIX)
GATES = (*FROZEN_GATES, PHILOX, GUMBEL)
