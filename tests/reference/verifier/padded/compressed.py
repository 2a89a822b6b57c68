"""Reads the choices from the statement of a compressed proof."""

from ..compressed.file import Statement
from ..inputs.model import Model
from ..inputs.reader import Reader
from ..outcomes import Rejected, require
from ..primitives.integers import u32
from .choices import CHOICES_FORMAT, read_choices

PADDED_DERIVATION = 2


def choices_of(model: Model | None, statement: Statement) -> dict[int, list[int]]:
    """Returns the ids that each position with choices allows. There is no model if it is outside this verifier's scope."""
    output = statement.output_bytes()
    if statement.derivation != PADDED_DERIVATION:
        # An encoder has no sequences, and its output values may be anything.
        require(not (statement.sequences and output.startswith(u32(CHOICES_FORMAT))), "only a padded proof has choices")
        return {}
    if model is None:
        raise Rejected("the model has no padded proofs")
    require([sequence.sampling for sequence in statement.sequences] == [None], "a padded statement has one greedy sequence")
    if not output:
        return {}
    [sequence] = statement.sequences
    reader = Reader(output, Rejected)
    require(read_choices(reader, model, sequence) > 0 and reader.remaining == 0, "the output is not a list of choices")
    return {position: [j for j in range(mask.bit_length()) if mask >> j & 1] for position, mask in sequence.masks.items()}
