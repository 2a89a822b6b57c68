"""The bounds of a bounded row: logits above them would change the candidates."""

from bisect import bisect_right

from ..inputs.model import Model
from ..inputs.sequence import Sequence
from .choice import MAX_LOGIT, Scores, allowed_tokens, draw

LOGITS = range(-MAX_LOGIT, MAX_LOGIT + 1)


def bounds(model: Model, sequence: Sequence, index: int) -> list[int]:
    """Returns U_j for every token of the vocabulary."""
    scores = Scores(model, sequence, index)
    candidates = sequence.candidates[index]
    allowed = allowed_tokens(model, sequence, index)
    suppressed = set(model.suppressed)
    last, last_score = scores.ranked(candidates)[-1]
    drawn = draw(model, sequence, index)

    def matters(j: int, y: int) -> bool:
        score = scores.score(j, y)
        wins = drawn.open and score + scores.noise[j] + (j < drawn.token) > drawn.noisy_score
        return wins or score + (j < last) > last_score

    def bound(j: int) -> int:
        if j in candidates:
            return candidates[j]
        if j in suppressed:
            return 0
        if j not in allowed:
            return MAX_LOGIT
        # A score never falls as its logit rises, so the logits with which j does not matter come first.
        return -MAX_LOGIT - 1 + bisect_right(LOGITS, False, key=lambda y: matters(j, y))

    return [bound(j) for j in range(model.vocabulary)]
