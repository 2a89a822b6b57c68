"""Proves the gates that split, XOR and mix words, with z3's bit vectors."""

import z3
from gate_rows import (
    BITS,
    NIBBLES,
    XOR,
    XOR_IN_NIBBLES,
    XOR_WITH_TOP_BIT,
    Facts,
    Form,
    Port,
    Row,
    Unproved,
    cell_bits,
    combine,
    require_small,
)

# Holds the difference of two small forms, with its sign.
WIDTH = 34
XORS = (XOR, XOR_IN_NIBBLES, XOR_WITH_TOP_BIT)


class Equations:
    """A row's lookups as equations between integers. Each is shown not to wrap mod p."""

    def __init__(self, row: Row, trusted_words: list[Port]) -> None:
        self.bits = cell_bits(row, trusted_words)
        self.equations: list[z3.BoolRef] = []
        for lookup in row.lookups:
            widths = BITS[lookup.relation]
            values = self.carries(lookup.entries) if lookup.relation == NIBBLES else list(map(self.integer, lookup.entries))
            self.equations += [z3.ULT(value, 1 << bits) for value, bits in zip(values, widths, strict=True)]
            if lookup.relation in XORS:
                a, b, low, *high = values
                self.equations.append(a ^ b == low + sum(value << widths[2] for value in high))
        self.prove = Facts("QF_BV", self.equations).prove

    def cell(self, name: int) -> z3.BitVecRef:
        return z3.ZeroExt(WIDTH - self.bits[name], z3.BitVec(f"c{name}", self.bits[name]))

    def integer(self, own: Form) -> z3.BitVecRef:
        require_small(own, self.bits)
        return sum((factor * (self.cell(*cells) if cells else 1) for cells, factor in own.items()), z3.BitVecVal(0, WIDTH))

    def carries(self, entries: list[Form]) -> list[z3.BitVecRef]:
        """The entries are the low and the high carry of two sums. 2^16 times a carry, less the one before it, is small."""
        values = [z3.ZeroExt(WIDTH - 4, z3.FreshConst(z3.BitVecSort(4))) for _ in entries]
        for k, entry in enumerate(entries):
            is_high = k % 2
            small = combine((1 << 16, entry), (-is_high, entries[k - 1]))
            self.equations.append(self.integer(small) + is_high * values[k - 1] == values[k] << 16)
        return values

    def word(self, port: Port) -> z3.BitVecRef:
        low, high = map(self.integer, port)
        return z3.Concat(z3.Extract(15, 0, high), z3.Extract(15, 0, low))

    def is_word(self, port: Port) -> z3.BoolRef:
        return z3.And([z3.ULT(self.integer(limb), 1 << 16) for limb in port])


def split_into_bytes(row: Row) -> None:
    equations = Equations(row, [])
    whole, *parts = row.ports
    word = equations.word(whole)
    expected = [z3.ZeroExt(WIDTH - 8, z3.Extract(8 * k + 7, 8 * k, word)) for k in range(4)]
    equations.prove(
        equations.is_word(whole), *(equations.integer(part) == own for [part], own in zip(parts, expected, strict=True))
    )


def xor(row: Row) -> None:
    equations = Equations(row, [])
    a, b, c, result = map(equations.word, row.ports)
    equations.prove(result == a ^ b ^ c, *map(equations.is_word, row.ports))


def mix(row: Row) -> None:
    """G as a whole is too hard for z3, so each step is proved from the cells of the one before it."""
    equations = Equations(row, row.ports[:6])
    a, b, c, d, x, y, *results = map(equations.word, row.ports)
    xors = row.entries(*XORS)
    if len(xors) != 16:
        raise Unproved("an XOR is missing")

    def operand(step: int, index: int) -> z3.BitVecRef:
        return z3.Concat([z3.Extract(7, 0, equations.integer(own[index])) for own in reversed(xors[4 * step : 4 * step + 4])])

    # The cells that hold each step's rotated XOR.
    rotated = [operand(2, 0), operand(3, 0), results[3], results[1]]
    for step, (added, rotation) in enumerate([(x, 16), (0, 12), (y, 8), (0, 7)]):
        other, total = operand(step, 0), operand(step, 1)
        equations.prove(other == d)
        equations.prove(total == a + b + added)
        equations.prove(rotated[step] == z3.RotateRight(other ^ total, rotation))
        a, b, c, d = c, rotated[step], total, b
    for port, result, expected in zip(row.ports[6:], results, (a, b, c, d), strict=True):
        equations.prove(result == expected, equations.is_word(port))
