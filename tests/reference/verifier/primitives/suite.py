"""What transcripts and Merkle trees need from a hash suite."""

from enum import IntEnum
from typing import Protocol

DRAW, STREAM, PUZZLE, SOLUTION, FORK, DIGEST = range(2, 8)


class Kind(IntEnum):
    """The kinds of absorbed data, with the domain that Poseidon252 gives each. Blake2s treats all as bytes."""

    BYTES = 1
    FELTS = 8
    DIGEST = 9
    U64 = 10
    WORDS = 11


class Suite(Protocol):
    """States and digests have 32 bytes. Numbers and felts are passed in their little-endian encodings."""

    def absorb(self, state: bytes, label: str, kind: Kind, data: bytes, /) -> bytes: ...

    def draw(self, state: bytes, label: str) -> bytes: ...

    def stream_block(self, state: bytes, index: int) -> bytes:
        """Returns the uniform bytes of one hash of the stream."""

    def solution(self, state: bytes, bits: int, nonce: int) -> bytes:
        """Returns the uniform bytes that must begin with zero bits."""

    def digest(self, state: bytes) -> bytes: ...

    def leaf(self, symbols: bytes) -> bytes: ...

    def node(self, left: bytes, right: bytes) -> bytes: ...
