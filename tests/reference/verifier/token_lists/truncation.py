"""Top-k and top-p. The head proves which tokens are the likeliest, and the verifier samples from them itself."""

from itertools import accumulate

from ..inputs.model import Model
from ..inputs.sequence import Sequence
from ..outcomes import require
from ..tables.decay import decay
from ..tables.noise import noise, noise_scale


def check_truncation(model: Model, sequence: Sequence) -> None:
    if sequence.sampling is None or sequence.truncation is None:
        return
    scale = noise_scale(model, sequence.sampling)
    count = min(sequence.truncation.top_k, model.vocabulary)
    for index, served in enumerate(sequence.completion):
        tokens = sequence.deciding_list(index)
        d = tokens.differences
        candidates = tokens.ranking()[:count]
        require(len(candidates) == count, "a list ranks fewer tokens than top-k")

        totals = list(accumulate(decay(d[candidates[0]] - d[j], scale) for j in candidates))
        too_few = sum(total * 10**6 < sequence.truncation.top_p_millionths * totals[-1] for total in totals)
        added = noise(model, sequence.sampling, sequence.whole_prompt, sequence.source_position(index))
        sums = {j: d[j] + added[j] for j in sorted(candidates[: too_few + 1])}
        require(served == max(sums, key=sums.__getitem__), "a token is not the one that top-k, top-p and the seed give")
