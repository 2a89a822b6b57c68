"""Reads the little-endian fields of a file, and records where each one lies."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np

from ..primitives.field import Felt, Felts, P
from ..primitives.integers import Array


@dataclass(frozen=True)
class Field:
    name: str
    start: int
    end: int


class Reader:
    """Raises `error` for malformed data. Every read names its field, for error messages and for `fields`."""

    def __init__(self, data: bytes, error: type[Exception]) -> None:
        self.data = data
        self.error = error
        self.offset = 0
        self.end = len(data)
        self.fields: list[Field] = []

    @property
    def remaining(self) -> int:
        return self.end - self.offset

    def require(self, condition: bool, failure: str) -> None:
        if not condition:
            raise self.error(f"{failure} (at byte {self.offset})")

    @contextmanager
    def exactly(self, name: str, length: int) -> Iterator[None]:
        """Confines reading to the next `length` bytes, which must be used up."""
        self.require(length <= self.remaining, f"{name}: too few bytes")
        outer_end = self.end
        self.end = self.offset + length
        yield
        self.require(self.remaining == 0, f"{name}: trailing bytes")
        self.end = outer_end

    def take(self, name: str, length: int) -> bytes:
        self.require(length <= self.remaining, f"{name}: too few bytes")
        start = self.offset
        self.offset += length
        self.fields.append(Field(name, start, self.offset))
        return self.data[start : self.offset]

    def expect(self, name: str, expected: bytes) -> None:
        self.require(self.take(name, len(expected)) == expected, f"{name}: expected {expected!r}")

    def u8(self, name: str, maximum: int = 255) -> int:
        return self._unsigned(name, 1, maximum)

    def u16(self, name: str) -> int:
        return self._unsigned(name, 2, 2**16 - 1)

    def u32(self, name: str, maximum: int = 2**32 - 1) -> int:
        return self._unsigned(name, 4, maximum)

    def i32(self, name: str, minimum: int, maximum: int) -> int:
        value = int.from_bytes(self.take(name, 4), "little", signed=True)
        self.require(minimum <= value <= maximum, f"{name}: outside [{minimum}, {maximum}]")
        return value

    def u64(self, name: str) -> int:
        return self._unsigned(name, 8, 2**64 - 1)

    def count(self, name: str, maximum: int = 2**32 - 1) -> int:
        return self.u32(f"number of {name}", maximum)

    def ascending(self, name: str, previous: int, end: int) -> int:
        """Reads a u32 that lies strictly between `previous` and `end`."""
        value = self.u32(name, end - 1)
        self.require(value > previous, f"{name}: does not ascend")
        return value

    def array(self, name: str, dtype: str, count: int) -> Array:
        return np.frombuffer(self.take(name, count * np.dtype(dtype).itemsize), dtype).astype(np.int64)

    def vector(self, name: str, maximum: int = 2**17) -> Array:
        """Reads a count, and that many i32."""
        return self.array(name, "<i4", self.count(name, maximum))

    def symbols(self, name: str, count: int) -> Array:
        symbols = self.array(name, "<u4", count)
        self.require(bool((symbols < P).all()), f"{name}: a field element is not canonical")
        return symbols

    def felts(self, name: str, count: int) -> Felts:
        return tuple(Felt(*coordinates) for coordinates in self.symbols(name, 4 * count).reshape(count, 4).tolist())

    def digests(self, name: str, count: int) -> list[bytes]:
        data = self.take(name, 32 * count)
        return [data[i : i + 32] for i in range(0, len(data), 32)]

    def _unsigned(self, name: str, size: int, maximum: int) -> int:
        value = int.from_bytes(self.take(name, size), "little")
        self.require(value <= maximum, f"{name}: above {maximum}")
        return value
