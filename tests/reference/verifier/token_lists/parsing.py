"""Parses a statement's output values into its sequences."""

from ..decoding.parsing import read_bounded
from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..inputs.sequence import ScoredRow, Sequence, TokenList, Truncation
from .masks import read_masks

LISTS_FORMAT = 1
MASKS_FORMAT = 2
RUNS_FORMAT = 3
DECODING_FORMAT = 4
GROWING_FORMAT = 7


def read_token_lists(reader: Reader, registration: Registration, sequences: list[Sequence], *, in_link: bool) -> None:
    model = registration.model
    values = reader.remaining // 8
    reader.require(model.logit_fraction_bits is not None, "the model cannot have token lists")
    number = reader.u32("format of the lists", GROWING_FORMAT)
    reader.require(number not in (5, 6), "the lists have the format of a padded statement")
    listed = reader.count("listed sequences")
    masked = bounded = 0
    if number >= DECODING_FORMAT:
        reader.require(registration.several_groups, "these lists need layer groups")
        masked = reader.count("masked sequences")
        bounded = reader.count("bounded sequences")
    index = -1
    for _ in range(listed):
        index = reader.ascending("listed sequence", index, len(sequences))
        read_sequence(reader, model, sequences[index])
    if number in (MASKS_FORMAT, RUNS_FORMAT):
        masked = reader.count("masked sequences")
        reader.u32("unused word", 0)
    read_masks(reader, model, sequences, masked, with_runs=number != MASKS_FORMAT)
    read_bounded(reader, model, sequences, bounded, in_link=in_link)
    reader.require(listed + masked + bounded > 0, "the lists cover no sequence")
    reader.require(number == earliest_format(sequences, number, values), "the lists are not in their earliest format")
    generated = sum(len(sequence.completion) for sequence in sequences)
    reader.require(number != MASKS_FORMAT or generated <= 1024, "a proof with masks has too many tokens")


def earliest_format(sequences: list[Sequence], stated: int, values: int) -> int:
    """Returns the format that the lists must have. `values` is their size in the stated one."""
    if any(sequence.decoding.grows for sequence in sequences):
        return GROWING_FORMAT
    masked = [sequence for sequence in sequences if sequence.masks]
    if not masked:
        earlier = LISTS_FORMAT
        saved = 1  # the numbers of masked and bounded sequences
    elif all(len(sequence.masks) == len(sequence.completion) for sequence in masked):
        earlier = MASKS_FORMAT
        saved = len(masked)  # each one's only run
    else:
        earlier = RUNS_FORMAT
        saved = 0
    if stated == DECODING_FORMAT:
        values -= saved
    needs_decoding = any(sequence.bounded or (masked and sequence.scored_rows) for sequence in sequences)
    too_large = values > 2**19 or sum(len(sequence.masks) for sequence in masked) > 1024
    return DECODING_FORMAT if needs_decoding or too_large else earlier


def read_sequence(reader: Reader, model: Model, sequence: Sequence) -> None:
    scored = reader.count("scored rows")
    reader.require(scored in (0, len(sequence.completion)), "only some tokens are scored")
    truncation = Truncation(reader.u32("top-k", 100), reader.u32("top-p", 10**6))
    if truncation != Truncation(0, 0):
        reader.require(truncation.top_k > 0 and sequence.sampling is not None, "top-k is 0, or the completion is greedy")
        sequence.truncation = truncation

    listed = reader.count("listed rows")
    reader.u32("unused word", 0)
    reader.require(listed == 0 or scored == 0 or sequence.noisy, "a row has two lists")
    index = -1
    for _ in range(listed):
        index = reader.ascending("listed row", index, len(sequence.completion))
        reader.u32("unused word", 0)
        tokens = sequence.listed_rows[index] = read_list(reader, model, sequence.completion[index])
        reader.require(len(tokens.others) > 0, "a listed row has only its anchor")

    if scored:
        reader.require(model.logit_fraction_bits in range(16, 25) and model.logits <= 2**18, "the model cannot score")
        for served in sequence.completion:
            low, high = (reader.u32("sum of limbs", 4095 * model.logits) for _ in range(2))
            sequence.scored_rows.append(ScoredRow((low, high), read_list(reader, model, served)))
    reader.require(sequence.has_lists, "a sequence has nothing to list")


def read_list(reader: Reader, model: Model, served: int) -> TokenList:
    tokens = TokenList(reader.u32("anchor", model.vocabulary - 1))
    token = -1
    for _ in range(reader.count("listed tokens", 127)):
        token = reader.ascending("listed token", token, model.vocabulary)
        difference = tokens.others[token] = int(reader.array("difference", "<i4", 1)[0])
        reader.require(token != tokens.anchor, "a list repeats its anchor")
        reader.require(abs(difference) < 2**29, "a difference is too large")
    reader.require(served in tokens.differences, "a list lacks its served token")
    return tokens
