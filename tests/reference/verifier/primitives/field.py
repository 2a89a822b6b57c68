"""The field of p = 2^31 - 1 elements, as plain integers, and its extension of degree 4."""

from __future__ import annotations

import struct
from collections.abc import Iterable

P = 2**31 - 1
HALF = 2**30


class Felt:
    """(a + b i) + (c + d i) u, with i^2 = -1 and u^2 = 2 + i. An integer operand stands for its residue."""

    __slots__ = ("coordinates",)

    def __init__(self, a: int, b: int = 0, c: int = 0, d: int = 0) -> None:
        self.coordinates = (a % P, b % P, c % P, d % P)

    def __repr__(self) -> str:
        return f"Felt{self.coordinates}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Felt) and self.coordinates == other.coordinates

    def __hash__(self) -> int:
        return hash(self.coordinates)

    def __add__(self, other: Felt) -> Felt:
        a, b, c, d = self.coordinates
        e, f, g, h = other.coordinates
        return Felt(a + e, b + f, c + g, d + h)

    def __sub__(self, other: Felt) -> Felt:
        a, b, c, d = self.coordinates
        e, f, g, h = other.coordinates
        return Felt(a - e, b - f, c - g, d - h)

    def __mul__(self, other: Felt | int) -> Felt:
        a, b, c, d = self.coordinates
        if isinstance(other, int):
            return Felt(a * other, b * other, c * other, d * other)
        e, f, g, h = other.coordinates
        # The coefficient of u^2 is x + y i.
        x = c * g - d * h
        y = c * h + d * g
        return Felt(
            a * e - b * f + 2 * x - y,
            a * f + b * e + 2 * y + x,
            a * g - b * h + c * e - d * f,
            a * h + b * g + c * f + d * e,
        )

    def __truediv__(self, other: Felt | int) -> Felt:
        if isinstance(other, int):
            return self * pow(other, -1, P)
        # Two conjugates take the divisor to x + y i, and then into the base field.
        a, b, c, d = other.coordinates
        conjugate = Felt(a, b, -c, -d)
        x, y, _, _ = (other * conjugate).coordinates
        return self * conjugate * Felt(x, -y) / (x * x + y * y)


Felts = tuple[Felt, ...]

ZERO = Felt(0)
ONE = Felt(1)
BASIS = (ONE, Felt(0, 1), Felt(0, 0, 1), Felt(0, 0, 0, 1))


def total(terms: Iterable[Felt]) -> Felt:
    return sum(terms, ZERO)


def product(factors: Iterable[Felt], start: Felt = ONE) -> Felt:
    result = start
    for factor in factors:
        result *= factor
    return result


def dot(left: Iterable[Felt], right: Iterable[Felt]) -> Felt:
    return total(x * y for x, y in zip(left, right, strict=True))


def powers(base: Felt, count: int) -> Felts:
    """Returns 1, base, ..., base^(count - 1)."""
    result = [ONE]
    while len(result) < count:
        result.append(result[-1] * base)
    return tuple(result[:count])


def encode(felts: Iterable[Felt]) -> bytes:
    return b"".join(struct.pack("<4I", *felt.coordinates) for felt in felts)
