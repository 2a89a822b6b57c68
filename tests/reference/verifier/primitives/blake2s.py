"""The Blake2s suite."""

from hashlib import blake2s

from .integers import u32, u64
from .suite import DIGEST, DRAW, PUZZLE, SOLUTION, STREAM, Kind


def domain_hash(domain: int, message: bytes) -> bytes:
    return blake2s(message, person=b"obk:t\0\0" + bytes([domain])).digest()


def with_length(data: bytes) -> bytes:
    return u64(len(data)) + data


class Blake2s:
    def absorb(self, state: bytes, label: str, _kind: Kind, data: bytes) -> bytes:
        return domain_hash(Kind.BYTES, state + with_length(label.encode()) + with_length(data))

    def draw(self, state: bytes, label: str) -> bytes:
        return domain_hash(DRAW, state + with_length(label.encode()))

    def stream_block(self, state: bytes, index: int) -> bytes:
        return domain_hash(STREAM, state + u64(index))

    def solution(self, state: bytes, bits: int, nonce: int) -> bytes:
        return domain_hash(SOLUTION, domain_hash(PUZZLE, state + u32(bits)) + u64(nonce))

    def digest(self, state: bytes) -> bytes:
        return domain_hash(DIGEST, state)

    def leaf(self, symbols: bytes) -> bytes:
        return blake2s(symbols, person=b"obk:leaf").digest()

    def node(self, left: bytes, right: bytes) -> bytes:
        return blake2s(left + right, person=b"obk:node").digest()


BLAKE2S = Blake2s()
