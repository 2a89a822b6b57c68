"""The integer exponential of top-p and of log-probabilities."""

from .rotation import UNIT, times

MASS_UNIT = 2**24 - 1


def decay(x: int, unit: int) -> int:
    """Returns about 2^62 exp(-x / unit), as the 128th power of a Taylor series."""
    if x >= 64 * unit:
        return 0
    y = (x << 55) // unit
    r = UNIT
    for k in range(16, 0, -1):
        r = UNIT - times(y, r) // k
    for _ in range(7):
        r = times(r, r)
    return r


def mass(j: int, f: int) -> int:
    """Returns the probability, relative to the anchor's, of a token whose gap has the high part j."""
    return (MASS_UNIT * decay(2**13 * (2 * j + 1), 1 << f) + 2**61) >> 62
