"""What a statement says about each completion, in the terms in which a caller judges it."""

import math
from dataclasses import dataclass

from ..inputs.model import Model
from ..inputs.sequence import Decoding, Sampling, ScoredRow, Sequence, Truncation
from ..primitives.integers import ceil_div
from ..tables.decay import MASS_UNIT, mass


@dataclass(frozen=True)
class TokenResult:
    choice: int
    gap: float  # in nats
    logprob: float | None
    mask: bytes | None  # bit b of byte i allows token 8 i + b; None at a free position


@dataclass(frozen=True)
class SequenceResult:
    prompt: list[int]
    completion: list[int]
    sampling: Sampling | None
    truncation: Truncation | None
    decoding: Decoding  # includes top-k and top-p
    tokens: list[TokenResult]


def result_of(model: Model, sequence: Sequence) -> SequenceResult:
    f = model.logit_fraction_bits or 0
    results = []
    for index, served in enumerate(sequence.completion):
        tokens = sequence.deciding_list(index)
        choice = served if sequence.truncation or sequence.bounded else tokens.ranking()[0]
        gap = (tokens.differences[choice] - tokens.differences[served]) / 2**f
        logprob = log_probability(sequence.scored_rows[index], served, f) if sequence.scored_rows else None
        mask = sequence.masks.get(index)
        mask_bytes = None if mask is None else mask.to_bytes(ceil_div(model.vocabulary, 8), "little")
        results.append(TokenResult(choice, gap, logprob, mask_bytes))
    decoding = sequence.decoding
    if sequence.truncation:
        decoding = Decoding(sequence.truncation.top_k, sequence.truncation.top_p_millionths)
    truncation = Truncation(decoding.top_k, decoding.top_p) if decoding.top_k else None
    return SequenceResult(sequence.prompt, sequence.completion, sequence.sampling, truncation, decoding, results)


def log_probability(row: ScoredRow, token: int, f: int) -> float:
    nats = {j: difference / 2**f for j, difference in row.tokens.differences.items()}
    low, high = row.limb_sums
    # The head counts each listed token with the gap 0, so their terms are replaced by exact ones.
    unlisted = max(0, low + 2**12 * high - len(nats) * mass(0, f)) / MASS_UNIT
    # Z is divided by its largest term, because a float cannot hold that term.
    largest = max(nats.values())
    scaled = unlisted * math.exp(-largest) + sum(math.exp(value - largest) for value in nats.values())
    return min(0.0, nats[token] - largest - math.log(scaled))
