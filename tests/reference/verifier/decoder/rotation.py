"""The rotation of the queries or keys of one token block."""

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Public
from ..constraints.interval import signed
from ..inputs.rows import Row
from ..tables.rotation import coefficients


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
