"""Integer notation: logarithms, bit fields and little-endian encodings."""

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.int64]


def lg(n: int) -> int:
    """Returns log2 of n >= 1, rounded up."""
    return (n - 1).bit_length()


def ceil_div(n: int, divisor: int) -> int:
    return -(-n // divisor)


def bit_field(values: Array, start: int, end: int) -> Array:
    """Returns the numbers in the bits `start` to `end - 1`."""
    return (values % (1 << end)) >> start


def u32(*values: int) -> bytes:
    return b"".join(value.to_bytes(4, "little") for value in values)


def u64(value: int) -> bytes:
    return value.to_bytes(8, "little")
