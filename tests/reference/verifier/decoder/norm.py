"""RMSNorm: an exact sum of squares, its reciprocal root from a table, and the scaled channels."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import combinations_with_replacement

import numpy as np

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Public, add_up, expression
from ..constraints.interval import Interval, signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal
from ..outcomes import require
from ..primitives.field import P
from ..primitives.integers import lg
from ..tables import lookup
from .stream import Limbs, join

# One for all vectors, or one for each head.
Epsilon = int | list[int]


@dataclass(frozen=True)
class Normalised:
    blocks: list[Column]
    fractions: list[Column]


def normalise(
    circuit: Circuit, x: Limbs, epsilon: Epsilon, *, head_variables: int = 0, keep_fraction: bool = False
) -> Normalised:
    """Normalises the channels of each token, or of each (token, head)."""
    per_vector = circuit.over(circuit.tau + head_variables)
    digits = sum_of_squares(per_vector, x, epsilon)
    one_hot = least_shift(per_vector, digits)
    root = per_vector.column()
    index = add_up(bit * base_four(digits[sigma : sigma + 7]) for sigma, bit in one_hot.items())
    per_vector.lookup(lookup.root(), index, root)
    scale_high, scale_low = shifted_root(per_vector, one_hot, root)

    result = Normalised([], [])
    for limbs in x.blocks:
        over = circuit.over(limbs[1].variables)
        u = over.column(signed(16))
        result.blocks.append(u)
        remainder = join(limbs) * scale_high + (limbs[1] + 2**8 * limbs[2]) * scale_low + 2**13 - 2**14 * u
        if keep_fraction:
            fraction = over.column(unsigned(12))
            result.fractions.append(fraction)
            over.in_range(remainder - 4 * fraction, 2)
        else:
            over.in_range(remainder, 14)
    return result


def sum_of_squares(over: Scope, x: Limbs, epsilon: Epsilon) -> list[Column]:
    """Returns the 32 base-4 digits of the sum of squares plus epsilon. The sum exceeds p, so it is added up in words."""
    circuit = over.circuit
    block_variables = x.limb(1)[0].variables
    channels = len(x.blocks) << (block_variables - over.variables)
    limb_bounds = [255, 255, 1 << (x.bits - 17)]
    same_vector = Equal(KAPPA[: over.variables], RHO[: over.variables])

    digits = [over.column(unsigned(2)) for _ in range(32)]
    claims = {j: circuit.claim(x.limb(j), KAPPA) for j in x.blocks[0]}
    lo: dict[tuple[int, int], Expression] = defaultdict(lambda: expression(0))
    hi: dict[tuple[int, int], Expression] = defaultdict(lambda: expression(0))
    for j, k in combinations_with_replacement(claims, 2):
        largest = channels * limb_bounds[j] * limb_bounds[k]
        sum_range = Interval(0 if j == k else -largest, largest)
        high_range = Interval(sum_range.low >> 16, sum_range.high >> 16)
        require((unsigned(16) + (high_range << 16) - sum_range).magnitude < P, "a sum of squares can wrap around (W1)")
        lo[j, k] = over.column(unsigned(16))
        hi[j, k] = over.column(high_range)
        limb_product = circuit.product(block_variables + lg(len(x.blocks)), same_vector, claims[j], claims[k])
        over.zero(lo[j, k] + 2**16 * hi[j, k] - limb_product)

    words = [
        lo[0, 0] + 512 * lo[0, 1],
        hi[0, 0] + 512 * hi[0, 1] + 2 * lo[0, 2] + lo[1, 1] + 512 * lo[1, 2],
        2 * hi[0, 2] + hi[1, 1] + 512 * hi[1, 2] + lo[2, 2],
        hi[2, 2],
    ]
    carry_in = expression(0)
    for k, word in enumerate(words):
        carry_out = over.column(signed(11)) if k < 3 else expression(0)
        over.zero(base_four(digits[8 * k : 8 * k + 8]) + 2**16 * carry_out - word - carry_in - word_of(over, epsilon, k))
        carry_in = carry_out
    return digits


def word_of(over: Scope, epsilon: Epsilon, k: int) -> Public | int:
    if isinstance(epsilon, int):
        return (epsilon >> (16 * k)) % 2**16
    return Public(np.array([(value >> (16 * k)) % 2**16 for value in epsilon]), over.circuit.tau, lg(len(epsilon)))


def least_shift(over: Scope, digits: list[Column]) -> dict[int, Column]:
    """Returns one-hot bits for the fewest digits, sigma, whose removal brings the sum into the table of roots."""
    one_hot = {sigma: over.column() for sigma in range(1, 26)}
    for bit in one_hot.values():
        over.zero(bit * bit - bit)
    over.zero(add_up(one_hot.values()) - 1)
    # No digit lies above the table's index, and one digit less would leave an index beyond the table.
    over.zero(add_up(bit * add_up(digits[sigma + 7 :]) for sigma, bit in one_hot.items()))
    over.in_range(add_up(bit * base_four(digits[sigma - 1 : sigma + 7]) for sigma, bit in one_hot.items()) - 16_320, 16)
    return one_hot


def shifted_root(over: Scope, one_hot: dict[int, Column], root: Column) -> tuple[Column, Column]:
    """Returns the high part and the low byte of root * 2^(15 - sigma), rounded down."""
    high, low = over.columns(2)
    scale = 2**8 * high + low
    top = over.column(unsigned(6))
    over.in_range(high - 2**16 * top, 16)
    over.bound(low, unsigned(8))
    quotient = over.column(unsigned(15))
    rest = over.column(unsigned(10))
    left_shifts = range(1, 16)
    right_shifts = range(16, 26)
    over.zero(add_up(one_hot[sigma] * ((root << (15 - sigma)) - scale) for sigma in left_shifts))
    over.zero(add_up(one_hot[sigma] * (root - (quotient << (sigma - 15)) - rest) for sigma in right_shifts))
    over.zero(add_up(one_hot[sigma] * (scale - quotient) for sigma in right_shifts))
    over.in_range(add_up(one_hot[sigma] * (rest << (25 - sigma)) for sigma in right_shifts), 10)
    return high, low


def base_four(digits: list[Column]) -> Expression:
    return add_up(digit << (2 * j) for j, digit in enumerate(digits))
