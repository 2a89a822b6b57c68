"""The lookup tables."""

import math
from dataclasses import dataclass
from functools import cache
from itertools import takewhile

import numpy as np

from ..inputs.features import SoftCap
from ..inputs.model import Layer
from ..primitives.integers import Array, bit_field, lg
from .decay import mass
from .sigmoid import sigmoids_and_logarithms

FAR_MARK = 2**17  # what a lean layer adds to `before` for a far key


@dataclass(frozen=True, eq=False)
class Table:
    tag: int
    columns: Array  # entry k of row i is columns[k, i]

    @property
    def variables(self) -> int:
        return lg(self.columns.shape[1])


def table(tag: int, *columns: Array | list[int]) -> Table:
    return Table(tag, np.array(columns, dtype=np.int64))


def indices(variables: int) -> Array:
    return np.arange(1 << variables, dtype=np.int64)


def indices_without_zero(variables: int) -> Array:
    """Replaces row 0 by row 1. The missing combination would give one residue a second witness."""
    return np.maximum(indices(variables), 1)


@cache
def unsigned_range(bits: int) -> Table:
    return table(bits, indices(bits))


@cache
def root() -> Table:
    squares = [4080 + i if 4080 + i < 16_320 else 4080 for i in range(2**14)]
    return table(320, squares, [math.isqrt((32_000 << 7) ** 2 // j) for j in squares])


@cache
def two_bytes() -> Table:
    i = indices(16)
    return table(321, bit_field(i, 0, 8), bit_field(i, 8, 16))


def exponentials(tag: int, unit: int) -> Table:
    i = indices(15)
    # With either unit, no value is within 10^-6 of a tie, so double precision rounds them all correctly.
    values = [round(unit * math.exp(-j / 1024)) for j in range(-1, 2**14)]
    zeros = [0] * 2**14
    return table(tag, bit_field(i, 0, 14), bit_field(i, 14, 15), values[1:] + zeros, values[:-1] + zeros)


@cache
def exp() -> Table:
    return exponentials(322, 2**15)


@cache
def fine_exp() -> Table:
    return exponentials(455, 2**20)


@cache
def lean_exp() -> Table:
    _, beyond, weight, before = exp().columns
    return table(459, indices(15), weight, before + FAR_MARK * beyond)


def activation(layer: Layer, *, lean: bool) -> Table:
    i = indices_without_zero(16) if lean else indices(16)
    inputs = i - 2**15
    outputs = layer.activation[i]
    if layer.gated_shift:
        return table(323, inputs, outputs)
    a = layer.down.limb_bits
    return table(323, inputs, outputs % (1 << a), outputs >> a)


def expert_activation(layer: Layer) -> Table:
    return table(451, indices(16) - 2**15, layer.activation, (layer.activation + 8) >> 4)


@cache
def fraction() -> Table:
    i = indices(15)
    return table(452, bit_field(i, 0, 11), bit_field(i, 11, 15))


@cache
def clamp(lowest: int, highest: int) -> Table:
    j = indices(16) - 2**15
    return table(453, j, np.clip(j, lowest, highest))


@cache
def sigmoid(g: int) -> Table:
    values, logarithms = sigmoids_and_logarithms(g)
    return table(454, indices(16) - 2**15, values, logarithms << g)


@cache
def carry(a: int) -> Table:
    i = indices_without_zero(15)
    return table(324 + a, bit_field(i, 0, a), bit_field(i, a, 15) - (1 << (14 - a)))


@cache
def wrap(stream_bits: int, t: int) -> Table:
    i = indices_without_zero(15)
    dropped = bit_field(i, 0, t) + (bit_field(i, t, 31 - stream_bits) << (stream_bits + t)) - 2**30
    top_limb = bit_field(i, 31 - stream_bits, 15) - (1 << (stream_bits - 17))
    return table(320 + stream_bits + 8 * t, dropped, top_limb)


@cache
def over(g: int) -> Table:
    i = indices(15)
    high = bit_field(i, g, 15)
    return table(400 + g, (high << (14 + g)) - bit_field(i, 0, g), np.minimum(high, 1))


@cache
def lean_over(g: int) -> Table:
    n = max(16, g + 7)
    i = indices(n - 1)  # both halves of the table have the same w and m
    w = bit_field(i, 0, g) + 1 - (1 << g)
    m = bit_field(i, g, n - 1)
    far = w + (np.minimum(m, (1 << (15 - g)) - 2) << (14 + g))
    return table(460 + g, np.concatenate([w, far]), np.concatenate([m, np.full_like(m, FAR_MARK)]))


@cache
def signed() -> Table:
    return table(440, indices_without_zero(16) - 2**15)


@cache
def gap() -> Table:
    return table(441, indices_without_zero(14))


@cache
def mass_table(f: int) -> Table:
    nonzero = list(takewhile(bool, (mass(j, f) for j in range(2**16))))
    j = np.minimum(indices(16), 2**16 - 5)
    values = np.pad(nonzero, (0, 2**16 - len(nonzero)))[j]
    return table(442, j, values % 2**12, values >> 12)


@cache
def cap(soft_cap: SoftCap) -> Table:
    """Tabulates cap * tanh and its slope."""
    value = {}
    q = 2**64
    for j in range(2**15 + 2):
        e = q >> 32
        value[j] = soft_cap.cap * (2**32 - e) // (2**32 + e)
        value[-j] = -value[j]
        q = (q * soft_cap.decay) >> 64
    points = list(range(-(2**15), 2**15))
    return table(450, points, [value[j] for j in points], [(value[j + 1] - value[j - 1] + 2**13) >> 14 for j in points])
