"""The integer cosine and sine of RoPE."""

from functools import lru_cache

UNIT = 2**62
HALF_PI = 7244019458077122842


def times(a: int, b: int) -> int:
    return a * b // UNIT


@lru_cache(maxsize=2**16)
def coefficients(position: int, frequency: int) -> tuple[int, int]:
    """Returns about 2^14 times the cosine and the sine."""
    angle = position * frequency % 2**64
    quarter_turns = (angle + UNIT // 2) // UNIT
    x = times(angle - quarter_turns * UNIT, HALF_PI)
    square = times(x, x)
    cos = sin = UNIT
    for j in range(10, 0, -1):
        cos = UNIT - times(square, cos) // ((2 * j - 1) * 2 * j)
        sin = UNIT - times(square, sin) // (2 * j * (2 * j + 1))
    cos = (cos + 2**31) >> 32
    sin = (times(x, sin) + 2**31) >> 32
    for _ in range(quarter_turns):
        cos, sin = -sin, cos
    return (cos + 2**15) >> 16, (sin + 2**15) >> 16
