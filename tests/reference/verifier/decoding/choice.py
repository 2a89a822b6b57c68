"""Scores and ranks the tokens at a position of a bounded sequence, and chooses among its stated candidates."""

from collections import Counter
from itertools import accumulate
from typing import NamedTuple

from ..inputs.model import Model
from ..inputs.sequence import MILLION, Sequence
from ..outcomes import require
from ..tables.decay import decay
from ..tables.noise import noise, noise_scale

MAX_LOGIT = 2**29 - 2**16  # L
MAX_BIAS = 100 * MILLION


def allowed_tokens(model: Model, sequence: Sequence, index: int) -> set[int]:
    mask = sequence.masks.get(index)
    return {j for j in range(model.vocabulary) if mask is None or mask >> j & 1} - set(model.suppressed)


class Scores:
    """The functions S_j at the position of one token of the completion."""

    def __init__(self, model: Model, sequence: Sequence, index: int) -> None:
        assert model.logit_fraction_bits is not None
        self.f = model.logit_fraction_bits
        self.decoding = sequence.decoding
        self.prompt = set(sequence.whole_prompt)
        self.counts = Counter(sequence.answer_before(index))
        self.noise = [0] * model.vocabulary
        if sequence.sampling:
            self.noise = noise(model, sequence.sampling, sequence.whole_prompt, sequence.source_position(index))

    def fix(self, millionths: int) -> int:
        return ((millionths << self.f) + MILLION // 2) // MILLION

    def score(self, token: int, logit: int) -> int:
        decoding = self.decoding
        bias = decoding.biases.get(token, 0)
        count = self.counts[token]
        x = logit + self.fix(bias)
        if token in self.prompt or count > 0:
            x = x * MILLION // decoding.repetition_penalty if x > 0 else x * decoding.repetition_penalty // MILLION
        x -= min(count, 1) * self.fix(decoding.presence_penalty) + count * self.fix(decoding.frequency_penalty)
        if bias == -MAX_BIAS:
            x -= 2**50
        return x if decoding.top_k else x + self.noise[token]

    def ranked(self, logits: dict[int, int]) -> list[tuple[int, int]]:
        """Returns each token with its score, the first-ranked one first."""
        return sorted(((j, self.score(j, y)) for j, y in logits.items()), key=lambda pair: (-pair[1], pair[0]))


class Draw(NamedTuple):
    token: int
    noisy_score: int
    open: bool  # whether the unlisted tokens must be shown not to win


def check_choices(model: Model, sequence: Sequence) -> None:
    for index in range(len(sequence.candidates)):
        drawn = draw(model, sequence, index)
        require(drawn.token == sequence.completion[index], "a token is not the one that its decoding gives")


def draw(model: Model, sequence: Sequence, index: int) -> Draw:
    decoding = sequence.decoding
    scores = Scores(model, sequence, index)
    listed = scores.ranked(sequence.candidates[index])
    first, first_score = listed[0]
    if decoding.top_k == 0:
        return Draw(first, first_score, open=False)

    assert sequence.sampling is not None
    scale = noise_scale(model, sequence.sampling)
    weights = {j: decay(first_score - score, scale) for j, score in listed}
    kept = [(j, score) for j, score in listed if weights[j] * MILLION >= decoding.min_p * weights[first]]
    totals = list(accumulate(weights[j] for j, _ in kept))
    candidates = min(decoding.top_k, len(allowed_tokens(model, sequence, index)))
    missing = candidates - len(listed) if len(kept) == len(listed) else 0

    def draw_with(whole: int) -> Draw:
        too_few = sum(total * MILLION < decoding.top_p * whole for total in totals)
        sums = {j: score + scores.noise[j] for j, score in sorted(kept[: too_few + 1])}
        winner = max(sums, key=sums.__getitem__)
        return Draw(winner, sums[winner], open=too_few == len(kept))

    longest = draw_with(totals[-1] + missing * weights[kept[-1][0]])
    require(draw_with(totals[-1]).token == longest.token, "the listed candidates do not decide their token")
    return longest
