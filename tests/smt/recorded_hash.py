"""States that the hash of a message whose length is on a wire is the Blake2s of its first words (RFC 7693)."""

import hashlib
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import z3
from recorded_wires import AS_WORD, MIX, XOR, Gadget, Wires

PERSONAL = b"personal"
BLOCK_WORDS = 16
MASK = 2**32 - 1
IV = [0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19]
SIGMA = [
    "0123456789abcdef",
    "ea489fd61c02b753",
    "b8c052fdae367194",
    "7931dcbe265a40f8",
    "905724afe1bc683d",
    "2c6a0b834d75fe19",
    "c51fed4a0763928b",
    "db7ec13950f4862a",
    "6fe9b308c2d714a5",
    "a2847615fb9e3cd0",
]
# The columns of the matrix, and then its diagonals.
STEPS = ["048c", "159d", "26ae", "37bf", "05af", "16bc", "278d", "349e"]

W = TypeVar("W")


@dataclass(frozen=True)
class Blake2s(Generic[W]):
    """Blake2s on any kind of word, so that hashlib can check on integers what z3 gets as terms."""

    constant: Callable[[int], W]
    xor: Callable[[W, W, W], W]
    mix: Callable[[list[W]], list[W]]

    def compress(self, state: list[W], block: Sequence[W], counter: W, *, is_last: bool) -> list[W]:
        """`counter` is the fifth word of the IV, XOR the number of bytes so far."""
        matrix = [*state, *map(self.constant, IV)]
        matrix[12] = counter
        matrix[14] = self.constant(IV[6] ^ (MASK * is_last))
        for order in SIGMA:
            for step, digits in enumerate(STEPS):
                indices = [int(digit, 16) for digit in digits]
                message = [block[int(digit, 16)] for digit in order[2 * step : 2 * step + 2]]
                for i, word in zip(indices, self.mix([matrix[i] for i in indices] + message), strict=True):
                    matrix[i] = word
        return [self.xor(state[i], matrix[i], matrix[8 + i]) for i in range(8)]

    def digests(self, message: list[W], counter: W) -> list[list[W]]:
        """Returns for each block after the first the digest of a message that ends in it, and has this last counter."""
        parameters = [0x0101_0020, 0, 0, 0, 0, 0, *struct.unpack("<2I", PERSONAL)]
        state = [self.constant(a ^ b) for a, b in zip(IV, parameters, strict=True)]
        padded = message + [self.constant(0)] * (-len(message) % BLOCK_WORDS)
        digests = []
        for end in range(BLOCK_WORDS, len(padded), BLOCK_WORDS):
            state = self.compress(state, padded[end - BLOCK_WORDS : end], self.constant(IV[4] ^ 4 * end), is_last=False)
            digests.append(self.compress(state, padded[end : end + BLOCK_WORDS], counter, is_last=True))
        return digests


def mix_integers(words: list[int]) -> list[int]:
    a, b, c, d, x, y = words
    for added, rotation in [(x, 16), (0, 12), (y, 8), (0, 7)]:
        total = (a + b + added) & MASK
        a, b, c, d = c, ((d ^ total) >> rotation | (d ^ total) << (32 - rotation)) & MASK, total, b
    return [a, b, c, d]


def compare_with_hashlib(max_words: int) -> None:
    blake2s = Blake2s[int](int, lambda a, b, c: a ^ b ^ c, mix_integers)
    for count in range(BLOCK_WORDS + 1, max_words + 1):
        message = [0x9E37_79B9 * k & MASK for k in range(1, count + 1)]
        expected = hashlib.blake2s(struct.pack(f"<{count}I", *message), person=PERSONAL).digest()
        assert struct.pack("<8I", *blake2s.digests(message, IV[4] ^ 4 * count)[-1]) == expected, count


def hash_up_to(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The digest is that of the first block and `length` more words, if `length` is in range and all later words are 0."""
    first = list(map(wires.opaque_word, gadget.words[:BLOCK_WORDS]))
    digest = list(map(wires.opaque_word, gadget.words[BLOCK_WORDS:]))
    length, *rest = map(wires.element, gadget.elements)
    assert len(rest) > 2 * BLOCK_WORDS
    compare_with_hashlib(BLOCK_WORDS + len(rest))

    counter = z3.FreshConst(AS_WORD.range())
    for count in range(1, len(rest) + 1):
        size = 4 * (BLOCK_WORDS + count)
        # The solver knows nothing else about XOR.
        wires.solver.add(XOR(AS_WORD(IV[4]), AS_WORD(size), AS_WORD(0)) == AS_WORD(IV[4] ^ size))
        wires.solver.add(z3.Implies(length == count, counter == AS_WORD(IV[4] ^ size)))
    wires.solver.add(length >= 1, length <= len(rest), *(z3.Implies(length <= k, word == 0) for k, word in enumerate(rest)))

    blake2s = Blake2s[z3.ExprRef](AS_WORD, XOR, lambda words: [function(*words) for function in MIX])
    digests = blake2s.digests(first + list(map(AS_WORD, rest)), counter)
    is_digest = [z3.And([a == b for a, b in zip(digest, own, strict=True)]) for own in digests]
    return [z3.Implies(length == count, is_digest[(count - 1) // BLOCK_WORDS]) for count in range(1, len(rest) + 1)]
