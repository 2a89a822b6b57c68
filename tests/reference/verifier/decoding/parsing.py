"""Parses the bounded sequences of the formats 4 and 7."""

from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.sequence import MILLION, Decoding, Sequence
from .choice import MAX_BIAS, MAX_LOGIT, allowed_tokens

# By number: the option's field in `Decoding`, and its smallest and largest value.
OPTIONS = {
    1: ("top_k", 0, 2**15),
    2: ("top_p", 0, MILLION),
    3: ("min_p", 0, MILLION),
    4: ("repetition_penalty", MILLION // 10, 10 * MILLION),
    5: ("presence_penalty", -2 * MILLION, 2 * MILLION),
    6: ("frequency_penalty", -2 * MILLION, 2 * MILLION),
}
NEUTRAL = Decoding()


def read_bounded(reader: Reader, model: Model, sequences: list[Sequence], count: int, *, in_link: bool) -> None:
    index = -1
    for _ in range(count):
        index = reader.ascending("bounded sequence", index, len(sequences))
        reader.u32("unused word", 0)
        sequence = sequences[index]
        reader.require(not (sequence.truncation or sequence.listed_rows), "a bounded sequence has other lists")
        decoding = sequence.decoding = read_decoding(reader, model)
        reader.require(decoding.top_k == 0 or sequence.sampling is not None, "a greedy completion has top-k")
        may_have_masks = bool(sequence.masks) or in_link  # they may lie in other links
        reader.require(decoding.always_bounded or (decoding.top_k > 0 and may_have_masks), "a sequence needs no bounds")
        reader.require(not decoding.adjusted or model.logit_fraction_bits in range(25), "the model's logits cannot be adjusted")
        sequence.candidates = [read_candidates(reader, model, sequence, i) for i in range(len(sequence.completion))]


def read_decoding(reader: Reader, model: Model) -> Decoding:
    option_count = reader.count("options")
    bias_count = reader.count("biased tokens", 1024)
    options = {}
    number = 0
    for _ in range(option_count):
        number = reader.ascending("option", number, len(OPTIONS) + 1)
        name, smallest, largest = OPTIONS[number]
        value = options[name] = reader.i32(f"value of {name}", smallest, largest)
        reader.require(value != getattr(NEUTRAL, name), f"{name} is neutral")
    reader.require("top_k" in options or not options.keys() & {"top_p", "min_p"}, "an implied top-k is not stated")

    biases = {}
    token = -1
    for _ in range(bias_count):
        token = reader.ascending("biased token", token, model.vocabulary)
        biases[token] = reader.i32("bias", -MAX_BIAS, MAX_BIAS)
        reader.require(biases[token] != 0, "a bias is 0")
    return Decoding(**options, biases=biases)


def read_candidates(reader: Reader, model: Model, sequence: Sequence, index: int) -> dict[int, int]:
    allowed = allowed_tokens(model, sequence, index)
    count = reader.count("candidates")
    reader.u32("unused word", 0)
    most = min(sequence.decoding.top_k or 1, len(allowed))
    reader.require((1 if sequence.decoding.grows else most) <= count <= most, "a position has too few or too many candidates")
    logits = {}
    token = -1
    for _ in range(count):
        token = reader.ascending("candidate", token, model.vocabulary)
        reader.require(token in allowed, "a candidate is not allowed")
        logits[token] = reader.i32("logit", -MAX_LOGIT, MAX_LOGIT)
    reader.require(sequence.completion[index] in logits, "the served token is no candidate")
    spread = max(logits.values()) - min(logits.values())
    reader.require(sequence.decoding.always_bounded or spread < 2**29, "the candidates' logits are too far apart")
    return logits
