"""Words of 32 bits as sums of cells, and their XORs and additions."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..constraints.expression import Expression, add_up, expression
from .block import Block
from .bus import Address

INVERSE_OF_LIMB_SIZE = 2**15  # 2^15 * 2^16 = 1 mod p


@dataclass(frozen=True)
class Word:
    pieces: dict[int, Expression]  # by the position of their lowest bit

    def digits(self, bits: int) -> list[Expression]:
        return [
            add_up(cell << (position - start) for position, cell in self.pieces.items() if start <= position < start + bits)
            for start in range(0, 32, bits)
        ]

    @property
    def limbs(self) -> list[Expression]:
        return self.digits(16)

    @property
    def bytes(self) -> list[Expression]:
        return self.digits(8)

    def rotated_right(self, bits: int) -> "Word":
        return Word({(position - bits) % 32: cell for position, cell in self.pieces.items()})


def word(block: Block, piece_bits: int) -> Word:
    return Word({piece_bits * i: cell for i, cell in enumerate(block.cells(32 // piece_bits))})


@dataclass(frozen=True)
class ByteLookup:
    address: Address
    entries: Sequence[Expression]


def byte_lookups(whole: Word) -> list[ByteLookup]:
    """Returns the lookups that show that a word's pieces are bytes."""
    return [ByteLookup(Address.BYTES, whole.bytes[:2]), ByteLookup(Address.BYTES, whole.bytes[2:])]


def xor(block: Block, left: Word, right: Word, rotation: int = 0) -> tuple[Word, list[ByteLookup]]:
    """Returns the XOR, rotated to the right, and the lookups that check it."""
    pieces: dict[int, Expression] = {}
    lookups = []
    for i, operands in enumerate(zip(left.bytes, right.bytes, strict=True)):
        if rotation == 12:
            address, starts = Address.XOR_IN_NIBBLES, [0, 4]
        elif rotation == 7 and i % 2 == 0:
            address, starts = Address.XOR_WITH_TOP_BIT, [0, 7]
        else:
            address, starts = Address.XOR, [0]
        cells = block.cells(len(starts))
        pieces |= {8 * i + start: cell for start, cell in zip(starts, cells, strict=True)}
        lookups.append(ByteLookup(address, [*operands, *cells]))
    return Word(pieces).rotated_right(rotation), lookups


def carries(result: Word, terms: list[Word]) -> list[Expression]:
    """Solves `terms + carry in = limb + 2^16 carry` for the carry of each limb."""
    solved = [expression(0)]
    for i, limb in enumerate(result.limbs):
        solved.append((add_up(term.limbs[i] for term in terms) + solved[-1] - limb) * INVERSE_OF_LIMB_SIZE)
    return solved[1:]
