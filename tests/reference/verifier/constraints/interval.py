"""Integer ranges, and their arithmetic for the checks against wraparound."""

from __future__ import annotations

from dataclasses import dataclass

from ..primitives.integers import Array


@dataclass(frozen=True)
class Interval:
    """Both ends are included. Operands vary independently."""

    low: int
    high: int

    @property
    def magnitude(self) -> int:
        return max(-self.low, self.high)

    def __add__(self, other: Interval) -> Interval:
        return Interval(self.low + other.low, self.high + other.high)

    def __sub__(self, other: Interval) -> Interval:
        return Interval(self.low - other.high, self.high - other.low)

    def __mul__(self, other: Interval) -> Interval:
        corners = [x * y for x in (self.low, self.high) for y in (other.low, other.high)]
        return Interval(min(corners), max(corners))

    def __lshift__(self, bits: int) -> Interval:
        return Interval(self.low << bits, self.high << bits)


def unsigned(bits: int) -> Interval:
    return Interval(0, (1 << bits) - 1)


def signed(bits: int) -> Interval:
    return Interval(-(1 << (bits - 1)), (1 << (bits - 1)) - 1)


def exactly(value: int) -> Interval:
    return Interval(value, value)


def spanning(values: Array) -> Interval:
    return Interval(int(values.min()), int(values.max()))
