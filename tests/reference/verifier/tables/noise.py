"""The Gumbel noise that turns the largest logit into a sample."""

from functools import cache

from ..inputs.model import Model
from ..inputs.sequence import Sampling
from ..outcomes import Rejected, require
from ..primitives.integers import ceil_div

MAX_NOISE = 3 * 2**27

# Both have 62 fraction bits.
LN_2 = 0x2C5C85FDF473DE6B
MINUS_LN_LN_2 = 0x1774F29BDD6B9EA1


def noise(model: Model, sampling: Sampling, prompt: list[int], position: int) -> list[int]:
    """Returns the noise of every token of the vocabulary, for the logits at a position."""
    scale = noise_scale(model, sampling)
    a = b = 0
    for token in prompt:
        a, b, _, _ = philox([token, 0, 0, 0], [a, b])
    key = [sampling.seed % 2**32, sampling.seed >> 32]
    words = [word for i in range(ceil_div(model.vocabulary, 4)) for word in philox([i, position, a, b], key)]
    return [(scale * gumbel(u) + 2**19) >> 20 for u in words[: model.vocabulary]]


def noise_scale(model: Model, sampling: Sampling) -> int:
    if model.logit_fraction_bits is None or model.logit_fraction_bits > 30:
        raise Rejected("the model cannot sample")
    require(1 <= sampling.temperature_thousandths <= 2000, "the temperature is out of range")
    require(sampling.seed < 2**53, "the sampling seed is out of range")
    scale = ((sampling.temperature_thousandths << model.logit_fraction_bits) + 500) // 1000
    require(scale >= 1 and 23 * scale <= MAX_NOISE, "the temperature does not suit the model's logits")
    return scale


def philox(counter: list[int], key: list[int]) -> list[int]:
    """Computes Philox4x32-10."""
    for _ in range(10):
        high_a, low_a = divmod(0xD2511F53 * counter[0], 2**32)
        high_b, low_b = divmod(0xCD9E8D57 * counter[2], 2**32)
        counter = [high_b ^ counter[1] ^ key[0], low_b, high_a ^ counter[3] ^ key[1], low_a]
        key = [(key[0] + 0x9E3779B9) % 2**32, (key[1] + 0xBB67AE85) % 2**32]
    return counter


def gumbel(u: int) -> int:
    """Interpolates the quantile of (u + 1/2) / 2^32, between nodes that get denser towards both ends."""
    x = 2 * min(u, 2**32 - 1 - u) + 1
    e = x.bit_length() - 1
    node = (128 * x) >> e << e
    first, second = (quantile(y if u < 2**31 else 2**40 - y) for y in (node, node + (1 << e)))
    return first + (((second - first) * (128 * x - node)) >> e)


@cache
def quantile(y: int) -> int:
    """Returns -ln(-ln(y / 2^40)) with 20 fraction bits."""
    w = (56 << 56) - log2((40 << 56) - log2(y))
    return (((w * LN_2) >> 56) + MINUS_LN_LN_2 + 2**41) >> 42


def log2(y: int) -> int:
    """Returns log2(y) with 56 fraction bits. Each squaring of the mantissa yields one."""
    result = y.bit_length() - 1
    mantissa = y << (63 - result)
    for _ in range(56):
        mantissa = (mantissa * mantissa) >> 63
        bit = mantissa >> 64
        mantissa >>= bit
        result = 2 * result + bit
    return result
