"""Parses a statement's output values into its sequences."""

from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.sequence import ScoredRow, Sequence, TokenList, Truncation
from .masks import read_masks

LISTS_FORMAT = 1
RUNS_FORMAT = 3


def read_token_lists(reader: Reader, model: Model, sequences: list[Sequence]) -> None:
    reader.require(model.logit_fraction_bits is not None, "the model cannot have token lists")
    number = reader.u32("format of the lists", RUNS_FORMAT)
    reader.require(number >= LISTS_FORMAT, "token lists have no format 0")
    count = reader.count("listed sequences")
    reader.require(count > 0 or number != LISTS_FORMAT, "the lists cover no sequence")
    index = -1
    for _ in range(count):
        index = reader.ascending("listed sequence", index, len(sequences))
        read_sequence(reader, model, sequences[index])
    if number != LISTS_FORMAT:
        read_masks(reader, model, sequences, with_runs=number == RUNS_FORMAT)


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
