"""The rows of the two gates for sampling, which only the inner steps of a tree have."""

from ..constraints.expression import Column, Expression, add_up, expression
from ..primitives.field import P
from .block import Block
from .bus import Address
from .words import ByteLookup, Word, byte_lookups, carries, word, xor

PHILOX_ROUNDS = 10
# The first half of a round multiplies word 2 of the counter, and the second word 0.
MULTIPLIERS = (0xCD9E8D57, 0xD2511F53)
KEY_STEPS = (0x9E3779B9, 0xBB67AE85)

GUMBEL_INTERVALS = 4096  # in each half
GUMBEL_OFFSET = 2**22
CARRY_OFFSET = 2**15


def philox(block: Block) -> None:
    counter = [word(block, 8) for _ in range(4)]
    key = [word(block, 16) for _ in range(2)]
    for operand in counter + key:
        block.read(operand.limbs)
    lookups = byte_lookups(counter[0]) + byte_lookups(counter[2])
    for number in range(PHILOX_ROUNDS):
        key_carries: list[Expression] = []
        next_counter: list[Word] = []
        for half in range(2):
            round_key, low, high = (word(block, 8) for _ in range(3))
            added_high, added_low = divmod(number * KEY_STEPS[half] % 2**32, 2**16)
            key_carries += carries(round_key, [key[half], Word({0: expression(added_low), 16: expression(added_high)})])
            *inner, last = product_carries(counter[2 - 2 * half], MULTIPLIERS[half], low.bytes + high.bytes)
            block.zero(last)
            mixed, first_xor = xor(block, high, counter[1 + 2 * half])
            result, second_xor = xor(block, mixed, round_key)
            lookups += [ByteLookup(Address.TEN_BITS, [carry]) for carry in inner] + first_xor + second_xor
            next_counter += [result, low]
        lookups.append(ByteLookup(Address.NIBBLES, key_carries))
        counter = next_counter
    for result in counter:
        block.port(result.limbs)
    for lookup in lookups + byte_lookups(counter[1]) + byte_lookups(counter[3]):
        block.leaf(lookup.address, lookup.entries)


def product_carries(factor: Word, multiplier: int, product: list[Expression]) -> list[Expression]:
    """Solves `sum of x_i m_ij + carry in = limb + 2^16 carry` for the carry of each of the product's four limbs."""
    solved = [expression(0)]
    for j in range(4):
        terms = add_up(byte * ((multiplier << 8 * i >> 16 * j) % 2**16) for i, byte in enumerate(factor.bytes))
        solved.append((terms + solved[-1] - number(8, *product[2 * j : 2 * j + 2])) * pow(2**16, -1, P))
    return solved[1:]


def number(bits: int, *digits: Expression) -> Expression:
    return add_up(digit << bits * k for k, digit in enumerate(digits))


def bit(block: Block) -> Column:
    [cell] = block.cells(1)
    block.zero(cell * cell - cell)
    return cell


def gumbel(block: Block) -> None:
    uniform = block.cells(2)
    lookups: list[ByteLookup] = []
    is_upper, low, high = distance_from_end(block, lookups, uniform)
    node, weight = interval(block, lookups, low, high)
    sample = interpolate(block, lookups, GUMBEL_INTERVALS * is_upper + node, weight)

    scale = block.cells(4)
    *pieces, noise = block.cells(4)
    low_product = add_up(factor * piece for factor, piece in zip(scale[1:], sample, strict=True))
    block.zero(low_product + 2**19 - number(10, *pieces))
    block.zero(scale[0] * (number(8, *sample) - GUMBEL_OFFSET) + 2**19 - number(10, *pieces[:2], noise))
    lookups += [ByteLookup(Address.TEN_BITS, [piece]) for piece in pieces]

    block.read(uniform)
    block.read(scale)
    block.port([noise])
    for lookup in lookups:
        block.leaf(lookup.address, lookup.entries)


def distance_from_end(block: Block, lookups: list[ByteLookup], uniform: list[Column]) -> tuple[Column, Column, Column]:
    """Returns the word's top bit, and the limbs of its distance."""
    is_upper, carry = bit(block), bit(block)
    low, high = block.cells(2)
    doubled_low, doubled_high = (2 * (limb + is_upper * (0xFFFF - 2 * limb)) for limb in uniform)
    block.zero(doubled_low + 1 - number(16, low, carry))
    block.zero(doubled_high + carry - high)
    lookups.append(ByteLookup(Address.LIMB, [low]))
    return is_upper, low, high


def interval(block: Block, lookups: list[ByteLookup], low: Column, high: Column) -> tuple[Expression, list[Column]]:
    """Returns the distance's interval within its half, and the bytes of its weight."""
    is_short = bit(block)
    leading, power, zeros, overflow, w0, w1, w2, step = block.cells(8)
    block.zero(is_short * high)
    block.zero(high + is_short * low - leading)
    block.zero((low + high - leading) * power - number(8, w0, w1, overflow))
    block.zero(is_short * overflow)
    block.zero(leading * power + overflow - number(8, w2, step) - 2**15)
    lookups += [
        ByteLookup(Address.LEADING_ZEROS, [leading, power, zeros]),
        ByteLookup(Address.LIMB, [overflow]),
        ByteLookup(Address.LIMB, [overflow + 2**15]),
        ByteLookup(Address.BYTES, [w0, w1]),
        ByteLookup(Address.BYTES, [w2, step]),
    ]
    return 128 * (31 - zeros - 16 * is_short) + step, [w0, w1, w2]


def interpolate(block: Block, lookups: list[ByteLookup], index: Expression, weight: list[Column]) -> list[Column]:
    """Returns the sample as two bytes and ten bits."""
    start, rise, r0, r1, r2, c0, c1, g0, g1, g2 = block.cells(10)
    lookups.append(ByteLookup(Address.GUMBEL, [index, start, rise]))
    carry = expression(0)
    for byte, rest, limb in zip(weight, (r0, r1, r2), (c0, c1, number(8, g0, g1, g2) - start + CARRY_OFFSET), strict=True):
        block.zero(rise * byte + carry - number(8, rest, limb - CARRY_OFFSET))
        lookups.append(ByteLookup(Address.LIMB, [limb]))
        carry = limb - CARRY_OFFSET
    lookups += [ByteLookup(Address.BYTES, pair) for pair in ([r0, r1], [r2, expression(0)], [g0, g1])]
    lookups.append(ByteLookup(Address.TEN_BITS, [g2]))
    return [g0, g1, g2]
