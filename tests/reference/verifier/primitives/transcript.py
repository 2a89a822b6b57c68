"""Fiat-Shamir transcripts over Blake2s."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2s
from itertools import count, islice

from ..outcomes import require
from .field import Felt, Felts, P
from .integers import u32, u64

PROTOCOL_VERSION = 2
BLAKE2S_SUITE = 1

ABSORB, DRAW, STREAM, PUZZLE, SOLUTION, FORK, DIGEST = range(1, 8)
MIN_DEGREE = 5


def domain_hash(domain: int, message: bytes) -> bytes:
    return blake2s(message, person=b"obk:t\0\0" + bytes([domain])).digest()


def with_length(data: bytes) -> bytes:
    return u64(len(data)) + data


@dataclass
class Transcript:
    state: bytes
    stretched: bool

    @staticmethod
    def start(name: str, *, stretched: bool) -> Transcript:
        transcript = Transcript(bytes(32), stretched)
        transcript.absorb("init", name.encode())
        return transcript

    @staticmethod
    def fork(digest: bytes, mode: int, kind: int, index: int, *, stretched: bool) -> Transcript:
        name = digest + u32(PROTOCOL_VERSION) + bytes([BLAKE2S_SUITE, mode, kind]) + u32(index)
        return Transcript(domain_hash(FORK, name), stretched)

    def absorb(self, label: str, data: bytes) -> None:
        self.state = domain_hash(ABSORB, self.state + with_length(label.encode()) + with_length(data))

    def draw(self, label: str, degree: int = 1) -> Felt:
        return next(self._draw_felts(label, degree))

    def draw_point(self, label: str, length: int) -> Felts:
        return tuple(islice(self._draw_felts(label, length), length))

    def draw_positions(self, label: str, number: int, word_length: int) -> list[int]:
        return [word % word_length for word in islice(self._draw_words(label, MIN_DEGREE), number)]

    def grind(self, bits: int, nonce: int) -> None:
        solution = domain_hash(SOLUTION, domain_hash(PUZZLE, self.state + u32(bits)) + u64(nonce))
        require(int.from_bytes(solution[:8], "little") % (1 << bits) == 0, "a nonce lacks its proof of work")
        self.absorb("pow", u64(nonce))

    def digest(self) -> bytes:
        return domain_hash(DIGEST, self.state)

    def _draw_words(self, label: str, degree: int) -> Iterator[int]:
        """Advances the state at once, even if no word is read, and returns its stream."""
        self.state = domain_hash(DRAW, self.state + with_length(label.encode()))
        if self.stretched:
            mixed = 0
            for block in islice(stream(self.state), 17 * max(MIN_DEGREE, degree)):
                mixed ^= int.from_bytes(block, "little")
            self.absorb("stretch", mixed.to_bytes(32, "little"))
        return (word for block in stream(self.state) for word in struct.unpack("<8I", block))

    def _draw_felts(self, label: str, degree: int) -> Iterator[Felt]:
        words = self._draw_words(label, degree)
        coordinates = (word % 2**31 for word in words if word % 2**31 != P)
        return (Felt(*islice(coordinates, 4)) for _ in count())


def stream(state: bytes) -> Iterator[bytes]:
    return (domain_hash(STREAM, state + u64(i)) for i in count())
