"""The circle code: the twiddles of a position, encoding and folding."""

from dataclasses import dataclass
from functools import cache, lru_cache

from .field import HALF, Felt, Felts, P

CirclePoint = tuple[int, int]


def add(left: CirclePoint, right: CirclePoint) -> CirclePoint:
    x, y = left
    u, v = right
    return (x * u - y * v) % P, (x * v + y * u) % P


@cache
def generator(k: int) -> CirclePoint:
    """Returns G_k, of order 2^k."""
    return (2, 1268011823) if k == 31 else add(generator(k + 1), generator(k + 1))


@lru_cache(maxsize=2**12)
def circle_point(length_log: int, position: int) -> CirclePoint:
    x, y = generator(length_log + 1)
    for k in range(1, length_log):
        if position >> k & 1:
            x, y = add((x, y), generator(k))
    return (x, -y % P) if position & 1 else (x, y)


@dataclass(frozen=True)
class Code:
    length_log: int

    def twiddle(self, k: int, position: int) -> int:
        x, y = circle_point(self.length_log, position)
        if k == 0:
            return y
        for _ in range(k - 1):
            x = (2 * x * x - 1) % P
        return x

    def symbol(self, message: Felts, folds: int, position: int) -> Felt:
        """Returns one symbol of the message's encoding after `folds` folds, summing out one variable at a time."""
        k = folds
        while len(message) > 1:
            twiddle = self.twiddle(k, position << folds)
            message = tuple(even + odd * twiddle for even, odd in zip(message[::2], message[1::2], strict=True))
            k += 1
        return message[0]

    def fold(self, symbols: Felts, start: int, k: int, alpha: Felt) -> Felts:
        """Applies fold number k to consecutive symbols, of which the first has the even position `start`."""
        folded = []
        for i in range(0, len(symbols), 2):
            even = (symbols[i] + symbols[i + 1]) * HALF
            odd = (symbols[i] - symbols[i + 1]) / (2 * self.twiddle(k, (start + i) << k))
            folded.append(even + alpha * (odd - even))
        return tuple(folded)
