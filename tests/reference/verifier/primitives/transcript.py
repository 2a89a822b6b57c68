"""Fiat-Shamir transcripts."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import count, islice

from ..outcomes import require
from .blake2s import BLAKE2S, domain_hash
from .field import Felt, Felts, P, encode
from .integers import u32, u64
from .suite import FORK, Kind, Suite

PROTOCOL_VERSION = 2
BLAKE2S_SUITE = 1

MIN_DEGREE = 5


@dataclass
class Transcript:
    state: bytes
    stretched: bool
    suite: Suite

    @staticmethod
    def start(name: str, *, stretched: bool, suite: Suite = BLAKE2S) -> Transcript:
        transcript = Transcript(bytes(32), stretched, suite)
        transcript.absorb("init", name.encode())
        return transcript

    @staticmethod
    def fork(digest: bytes, mode: int, kind: int, index: int, *, stretched: bool) -> Transcript:
        name = digest + u32(PROTOCOL_VERSION) + bytes([BLAKE2S_SUITE, mode, kind]) + u32(index)
        return Transcript(domain_hash(FORK, name), stretched, BLAKE2S)

    def absorb(self, label: str, data: bytes, kind: Kind = Kind.BYTES) -> None:
        """Steps that only Blake2s runs may absorb every kind of data as bytes."""
        self.state = self.suite.absorb(self.state, label, kind, data)

    def absorb_felts(self, label: str, felts: Iterable[Felt]) -> None:
        self.absorb(label, encode(felts), Kind.FELTS)

    def absorb_digest(self, label: str, digest: bytes) -> None:
        self.absorb(label, digest, Kind.DIGEST)

    def absorb_u64(self, label: str, value: int) -> None:
        self.absorb(label, u64(value), Kind.U64)

    def absorb_words(self, label: str, words: bytes) -> None:
        self.absorb(label, words, Kind.WORDS)

    def draw(self, label: str, degree: int = 1) -> Felt:
        return next(self._draw_felts(label, degree))

    def draw_point(self, label: str, length: int) -> Felts:
        return tuple(islice(self._draw_felts(label, length), length))

    def draw_positions(self, label: str, number: int, word_length: int) -> list[int]:
        return [word % word_length for word in islice(self._draw_words(label, MIN_DEGREE), number)]

    def grind(self, bits: int, nonce: int) -> None:
        solution = self.suite.solution(self.state, bits, nonce)
        require(int.from_bytes(solution[:8], "little") % (1 << bits) == 0, "a nonce lacks its proof of work")
        self.absorb_u64("pow", nonce)

    def digest(self) -> bytes:
        return self.suite.digest(self.state)

    def _stream(self) -> Iterator[bytes]:
        state = self.state
        return (self.suite.stream_block(state, i) for i in count())

    def _draw_words(self, label: str, degree: int) -> Iterator[int]:
        """Advances the state at once, even if no word is read, and returns its stream."""
        self.state = self.suite.draw(self.state, label)
        if self.stretched:
            mixed = 0
            for block in islice(self._stream(), 17 * max(MIN_DEGREE, degree)):
                mixed ^= int.from_bytes(block, "little")
            self.absorb("stretch", mixed.to_bytes(32, "little"))
        return (word for block in self._stream() for (word,) in struct.iter_unpack("<I", block))

    def _draw_felts(self, label: str, degree: int) -> Iterator[Felt]:
        words = self._draw_words(label, degree)
        coordinates = (word % 2**31 for word in words if word % 2**31 != P)
        return (Felt(*islice(coordinates, 4)) for _ in count())
