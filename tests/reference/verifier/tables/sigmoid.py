"""The sigmoid and its logarithm: "Sigmoid routing" in docs/specification/layer-features.md."""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice, takewhile

import numpy as np

from ..primitives.integers import Array

H_12 = 0xFFFC0007FFF5555F


def decays(g: int) -> Iterator[int]:
    """Yields q_g(0), q_g(1) and so on."""
    q = H_12
    for _ in range(12 - g):
        q = q * q >> 64
    step = q * q >> 64
    while True:
        yield q
        q = q * step >> 64


def sigmoids_and_logarithms(g: int) -> tuple[Array, Array]:
    """Returns S(j) and L(j) for all 16-bit j, in ascending order."""
    sigmas = [(2**128 - 1) // (2**64 + q) for q in islice(decays(g), 2**15)]
    # q_9 falls, so its values up to the smallest sigma count for no j.
    thresholds = sorted(takewhile(lambda q: q > sigmas[0], decays(9)))
    s = np.array([sigma >> 47 for sigma in sigmas])
    logarithms = np.array([bisect_right(thresholds, sigma) - len(thresholds) for sigma in sigmas])
    x = (2**8 * (2 * np.arange(2**15) + 1) + (1 << (g - 1))) >> g
    return np.concatenate([(2**17 - 1 - s)[::-1], s]), np.concatenate([(logarithms - x)[::-1], logarithms])
