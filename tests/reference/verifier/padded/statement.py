"""Parses the output values of a padded base proof, which say what its ids mean."""

from dataclasses import dataclass

from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..inputs.sequence import Sequence
from ..primitives.integers import u32
from .choices import MAX_CHOICES, read_choices
from .classes import LengthClass, classes_of

PADDED_FORMAT = 6


@dataclass(frozen=True)
class Padding:
    filled: Sequence  # the header's sequence, which gives the rows and claims nothing
    checked_rows: int


def is_padded(output: bytes) -> bool:
    return output.startswith(u32(PADDED_FORMAT))


def read_padded(reader: Reader, registration: Registration, sequences: list[Sequence]) -> tuple[Sequence, Padding]:
    """Returns the sequence that the proof is about, and the rest of its statement."""
    model = registration.model
    reader.require(model.logit_fraction_bits is not None and registration.several_groups, "the model cannot have padded lists")
    reader.require(model.logits <= 2**19, "the model has too many logits for masks")
    reader.require(len(sequences) == 1, "a padded statement has one sequence")
    [filled] = sequences
    reader.require(
        filled.sampling is None and len(filled.completion) == 1, "a padded header has a greedy completion of one token"
    )

    reader.expect("format of the lists", u32(PADDED_FORMAT))
    length_class = LengthClass(len(filled.prompt), reader.count("checked rows"))
    reader.require(length_class in classes_of(model), "the model has no such class")
    prompt = reader.u32("padded prompt length")
    completion = reader.u32("padded completion length")
    reader.require(length_class.holds(prompt, completion), "the class does not hold the lengths")
    sequence = Sequence(filled.text[:prompt], filled.text[prompt : prompt + completion], sampling=None)
    unused = 8 * (MAX_CHOICES - read_choices(reader, model, sequence))
    reader.require(not any(reader.take("unused choices", unused)), "an unused choice is not 0")
    return sequence, Padding(filled, length_class.checked_rows)
