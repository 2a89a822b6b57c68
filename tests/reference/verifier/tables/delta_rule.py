"""The tables of a delta slice: "Tables" in docs/specification/delta-rule.md."""

from bisect import bisect_right
from functools import cache
from itertools import accumulate

from ..primitives.integers import bit_field
from .lookup import Table, indices_without_zero, table

H_18 = 0xFFFFC00007FFFF55
FIRST_ZERO_DECAY = 10_647  # Z
INPUTS = list(range(-(2**15), 2**15))  # j


def rounded(value: int, bits: int) -> int:
    return (value + (1 << (bits - 1))) >> bits


@cache
def exponentials(g: int, count: int) -> list[int]:
    """Returns q_g(j) for j < count."""
    step = H_18
    for _ in range(18 - g):
        step = step * step >> 64
    return list(accumulate(range(1, count), lambda q, _: q * step >> 64, initial=2**64))


@cache
def sigmoids(g: int) -> list[int]:
    """Returns sigma_g(j) for all inputs."""
    upper = [2**126 // (2**64 + q) for q in exponentials(g, 2**15 + 1)]
    return [upper[j] if j >= 0 else 2**62 - upper[-j] for j in INPUTS]


def silu_values(g: int) -> list[int]:
    return [rounded(j * sigma, 59) for j, sigma in zip(INPUTS, sigmoids(g), strict=True)]


@cache
def silu(g: int) -> Table:
    return table(640 + g, INPUTS, silu_values(g))


@cache
def silu_bytes(g: int) -> Table:
    values = silu_values(g)
    return table(660 + g, INPUTS, [value % 2**8 for value in values], [value >> 8 for value in values])


@cache
def slowness(g: int) -> Table:
    thresholds = sorted(q << (g + 9) for q in exponentials(10, 2**15))
    areas = (total - sigma // 2 for total, sigma in zip(accumulate(sigmoids(g)), sigmoids(g), strict=True))
    return table(480, INPUTS, [len(thresholds) - bisect_right(thresholds, area) for area in areas])


@cache
def strength(g: int) -> Table:
    return table(
        481, INPUTS, [rounded(sigma, 42) for sigma in sigmoids(g)], [rounded(17_180 * sigma, 62) for sigma in sigmoids(g)]
    )


@cache
def rate() -> Table:
    return table(482, list(range(2**16)), [min(rounded(q, 16), 2**28 - 2**14) for q in exponentials(10, 2**16)])


@cache
def decay() -> Table:
    distances = [min(i, FIRST_ZERO_DECAY + 2**14 - 1) for i in range(2**15)]
    q = exponentials(10, 2**15)
    return table(483, distances, [rounded(q[i], 50) for i in distances])


@cache
def overflow(s: int, bits: int) -> Table:
    """Has all that a result of `bits` bits leaves of a residue: the s bits below it, and those above it."""
    i = indices_without_zero(31 - bits)
    return table(512 + 16 * (bits - 16) + s, bit_field(i, 0, s) + (bit_field(i, s, 31 - bits) << (bits + s)) - 2**30)
