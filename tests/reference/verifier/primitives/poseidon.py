"""The Poseidon252 suite. Starknet's Poseidon is the Hades permutation of three elements, with cubes as its S-box."""

import struct
from functools import lru_cache
from hashlib import sha256

from ..outcomes import require
from .suite import DIGEST, DRAW, PUZZLE, SOLUTION, STREAM, Kind

STARKNET_PRIME = 2**251 + 17 * 2**192 + 1
FULL_ROUNDS_AT_EACH_END = 4
ROUNDS = 91
ROUND_CONSTANTS = [
    [int.from_bytes(sha256(f"Hades{3 * number + i}".encode()).digest(), "big") % STARKNET_PRIME for i in range(3)]
    for number in range(ROUNDS)
]
LEAF = 16
NODE_CAPACITY = 2
UNIFORM_BYTES = 28


# The cache holds the permutations of a whole wrap, so that tests can afford to damage one in many ways.
@lru_cache(maxsize=2**15)
def permute(a: int, b: int, c: int) -> tuple[int, int, int]:
    for number, (x, y, z) in enumerate(ROUND_CONSTANTS):
        a, b, c = a + x, b + y, (c + z) ** 3 % STARKNET_PRIME
        if not FULL_ROUNDS_AT_EACH_END <= number < ROUNDS - FULL_ROUNDS_AT_EACH_END:
            a, b = a**3 % STARKNET_PRIME, b**3 % STARKNET_PRIME
        a, b, c = 3 * a + b + c, a - b + c, a + b - 2 * c
    return a % STARKNET_PRIME, b % STARKNET_PRIME, c % STARKNET_PRIME


def poseidon_hash(elements: list[int]) -> int:
    """Hashes a list, padded with a 1 and then to an even length, two elements at a time."""
    padded = [*elements, 1] + [0] * ((len(elements) + 1) % 2)
    a = b = c = 0
    for left, right in zip(padded[::2], padded[1::2], strict=True):
        a, b, c = permute(a + left, b + right, c)
    return a


def tagged_hash(label: str, domain: int, length: int, elements: list[int]) -> bytes:
    tag = (int.from_bytes(label.encode(), "big") << 40) + (domain << 32) + length
    return poseidon_hash([tag, *elements]).to_bytes(32, "big")


def element_of(digest: bytes) -> int:
    element = int.from_bytes(digest, "big")
    # Otherwise a proof could be changed, and stay valid.
    require(element < STARKNET_PRIME, "a digest is not canonical")
    return element


def pack(data: bytes, bits: int) -> list[int]:
    """Puts as many u32 into each element as fit with this many bits, the first in the lowest bits."""
    numbers = struct.unpack(f"<{len(data) // 4}I", data)
    count = 251 // bits
    return [sum(number << bits * k for k, number in enumerate(numbers[i : i + count])) for i in range(0, len(numbers), count)]


def uniform_bytes(digest: bytes) -> bytes:
    return digest[::-1][:UNIFORM_BYTES]


class Poseidon252:
    def absorb(self, state: bytes, label: str, kind: Kind, data: bytes) -> bytes:
        match kind:
            case Kind.BYTES:
                length, elements = len(data), [int.from_bytes(data[i : i + 31], "big") for i in range(0, len(data), 31)]
            case Kind.FELTS:
                length, elements = len(data) // 16, pack(data, 31)
            case Kind.DIGEST:
                length, elements = 1, [element_of(data)]
            case Kind.U64:
                length, elements = 1, [int.from_bytes(data, "little")]
            case Kind.WORDS:
                length, elements = len(data) // 4, pack(data, 32)
        return tagged_hash(label, kind, length, [element_of(state), *elements])

    def draw(self, state: bytes, label: str) -> bytes:
        return tagged_hash(label, DRAW, 0, [element_of(state)])

    def stream_block(self, state: bytes, index: int) -> bytes:
        return uniform_bytes(tagged_hash("", STREAM, index, [element_of(state)]))

    def solution(self, state: bytes, bits: int, nonce: int) -> bytes:
        puzzle = tagged_hash("", PUZZLE, bits, [element_of(state)])
        return uniform_bytes(tagged_hash("", SOLUTION, 0, [element_of(puzzle), nonce]))

    def digest(self, state: bytes) -> bytes:
        return tagged_hash("", DIGEST, 0, [element_of(state)])

    def leaf(self, symbols: bytes) -> bytes:
        return tagged_hash("", LEAF, len(symbols) // 4, pack(symbols, 31))

    def node(self, left: bytes, right: bytes) -> bytes:
        return permute(element_of(left), element_of(right), NODE_CAPACITY)[0].to_bytes(32, "big")


POSEIDON252 = Poseidon252()
