"""Checks a statement's sequences against a model."""

from ..decoding.choice import check_choices
from ..outcomes import require
from ..tables.noise import noise_scale
from ..token_lists.truncation import check_truncation
from .model import Model
from .sequence import Sequence


def check_statement(model: Model, sequences: list[Sequence]) -> None:
    require(len(sequences) > 0, "the statement has no sequence")
    rows = sum(len(sequence.prompt + sequence.completion) - 1 for sequence in sequences)
    require(rows <= (16_384 if model.head_width <= 1024 else 4096), "the statement has too many tokens")
    require(not model.is_hybrid or (rows <= 4096 and len(sequences) <= 64), "the statement is too large for a hybrid")
    require(sum(len(sequence.completion) for sequence in sequences) <= 4096, "the completions have too many tokens")
    has_lists = any(it.truncation or it.listed_rows or it.scored_rows or it.masks or it.bounded for it in sequences)
    for sequence in sequences:
        tokens = sequence.prompt + sequence.completion
        require(len(tokens) <= model.positions, "a sequence is longer than the model allows")
        require(max(tokens) < model.vocabulary, "a token is outside the vocabulary")
        require(not (has_lists and set(sequence.completion) & set(model.suppressed)), "an answer has a suppressed token")
        if sequence.sampling:
            noise_scale(model, sequence.sampling)
        check_truncation(model, sequence)
        check_choices(model, sequence)
