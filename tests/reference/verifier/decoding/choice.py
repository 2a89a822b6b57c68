"""Scores and ranks the tokens at a position of a bounded sequence, and chooses among its stated candidates."""

from collections import Counter
from itertools import accumulate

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


def check_choices(model: Model, sequence: Sequence) -> None:
    for index in range(len(sequence.candidates)):
        require(choose(model, sequence, index) == sequence.completion[index], "a token is not the one that its decoding gives")


def choose(model: Model, sequence: Sequence, index: int) -> int:
    decoding = sequence.decoding
    scores = Scores(model, sequence, index)
    candidates = scores.ranked(sequence.candidates[index])
    first, first_score = candidates[0]
    if decoding.top_k == 0:
        return first

    assert sequence.sampling is not None
    scale = noise_scale(model, sequence.sampling)
    weights = {j: decay(first_score - score, scale) for j, score in candidates}
    kept = [(j, score) for j, score in candidates if weights[j] * MILLION >= decoding.min_p * weights[first]]
    totals = list(accumulate(weights[j] for j, _ in kept))
    too_few = sum(total * MILLION < decoding.top_p * totals[-1] for total in totals)
    sums = {j: score + scores.noise[j] for j, score in sorted(kept[: too_few + 1])}
    return max(sums, key=sums.__getitem__)
