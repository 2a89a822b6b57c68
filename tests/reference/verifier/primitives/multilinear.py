"""Multilinear extensions. Bit k of an index is variable k."""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from .field import BASIS, ONE, Felt, Felts, P, dot, product
from .integers import Array


def eq(x: Felts, z: Felts) -> Felt:
    return product(a * b + (ONE - a) * (ONE - b) for a, b in zip(x, z, strict=True))


def eq_index(index: int, z: Felts) -> Felt:
    """Returns eq between the bits of `index` and z."""
    assert index < 1 << len(z)
    return product(z_k if index >> k & 1 else ONE - z_k for k, z_k in enumerate(z))


@lru_cache(maxsize=64)
def eq_table(z: Felts) -> Felts:
    """Returns `eq_index(i, z)` for every i."""
    table = [ONE]
    for z_k in z:
        upper = [entry * z_k for entry in table]
        table = [entry - part for entry, part in zip(table, upper, strict=True)] + upper
    return tuple(table)


def extension(vector: Sequence[Felt], z: Felts) -> Felt:
    """Evaluates the extension of a vector, padded with zeros."""
    return dot(vector, eq_table(z)[: len(vector)])


def matrix_times_vector(matrix: Array, vector: Felts) -> Felts:
    return tuple(Felt(*coordinates) for coordinates in coordinates_of_product(matrix, vector).tolist())


def integer_extension(vector: Array, z: Felts) -> Felt:
    """Evaluates the extension of 2^len(z) integers.

    Binding half of the variables leaves a vector of felts. Its four coordinates are vectors of integers again.
    """
    assert vector.size == 1 << len(z)
    half = len(z) // 2
    bound = coordinates_of_product(vector.reshape(-1, 1 << half), eq_table(z[:half]))
    return dot(BASIS, matrix_times_vector(bound.T, eq_table(z[half:])))


def coordinates_of_product(matrix: Array, vector: Felts) -> Array:
    """Multiplies a matrix of integers by a vector of felts. Each row of the result has the coordinates of one felt."""
    assert matrix.shape[1] == len(vector)
    high, low = np.divmod(np.array([felt.coordinates for felt in vector], dtype=np.int64), 2**16)
    result = np.zeros((len(matrix), 4), dtype=np.int64)
    # Each product is below 2^47, so a sum of 2^15 of them cannot overflow.
    for start in range(0, len(vector), 2**15):
        part = slice(start, start + 2**15)
        residues = matrix[:, part] % P
        result = (result + (residues @ high[part]) % P * 2**16 + residues @ low[part]) % P
    return result
