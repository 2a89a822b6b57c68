"""Parses the choices of an answer into its masks."""

from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.sequence import Sequence
from ..primitives.integers import u32

CHOICES_FORMAT = 5
MAX_CHOICES = 128
MAX_POSITIONS = 64


def read_choices(reader: Reader, model: Model, sequence: Sequence) -> int:
    """Returns their number."""
    reader.expect("format of the choices", u32(CHOICES_FORMAT))
    count = reader.count("choices", MAX_CHOICES)
    previous = (-1, -1)
    for _ in range(count):
        position = reader.u32("position of a choice", min(MAX_POSITIONS, len(sequence.completion)) - 1)
        token = reader.u32("id of a choice", model.vocabulary - 1)
        reader.require((position, token) > previous, "the choices do not ascend")
        previous = position, token
        sequence.masks[position] = sequence.masks.get(position, 0) | 1 << token
    for position, mask in sequence.masks.items():
        reader.require(mask >> sequence.completion[position] & 1 == 1, "a token is not among its choices")
    return count
