"""The steps between the projection of queries or keys and their scores: QK norm and rotation, for one token block."""

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Public
from ..constraints.interval import signed
from ..inputs.features import QkNorm
from ..inputs.rows import Row
from ..tables import lookup
from ..tables.rotation import coefficients
from .norm import normalise
from .stream import Limbs


def qk_norm(circuit: Circuit, y: list[Column], gains: list[Column], norm: QkNorm) -> list[Column]:
    model = circuit.model
    over = circuit.over(y[0].variables)
    units = len(y) // model.key_parts.count if norm.per_head else 1
    head_variables = model.key_sets.log if norm.per_head else 0
    result = list(y)
    for first in range(units):
        unit = range(first, len(y), units)
        # The norm reads 2^8 y, so the bytes of y are its two upper limbs.
        x = Limbs([], bits=24)
        for i in unit:
            low, high = over.columns(2)
            over.lookup(lookup.two_bytes(), low, high + 128)
            over.zero(low + 2**8 * high - y[i])
            x.blocks.append({1: low, 2: high})
        normalised = normalise(circuit, x, norm.epsilon, head_variables=head_variables)
        for i, u in zip(unit, normalised.blocks, strict=True):
            result[i] = over.column(signed(16))
            over.rounds_to(gains[i] * u, result[i], 14)
    return result


def rotate(circuit: Circuit, y: list[Column], rows: list[Row], frequencies: tuple[int, ...]) -> list[Column]:
    parts = circuit.model.key_parts
    over = circuit.over(y[0].variables)
    sets = len(y) // parts.count
    half = len(y) // 2
    result = list(y)
    for i in range(half):
        part = i // sets
        own_frequencies = frequencies[part << parts.log : (part + 1) << parts.log]
        pairs = np.array([[coefficients(row.position, frequency) for frequency in own_frequencies] for row in rows])
        cos, sin = (Public(pairs[:, None, :, k], circuit.tau, circuit.model.key_sets.log, parts.log) for k in range(2))
        result[i] = over.column(signed(16))
        over.rounds_to(cos * y[i] - sin * y[half + i], result[i], 14)
        result[half + i] = over.column(signed(16))
        over.rounds_to(sin * y[i] + cos * y[half + i], result[half + i], 14)
    return result
