"""Parses a key list, and computes its model key and the key that it gives a statement."""

from dataclasses import dataclass

from ..compressed.file import Statement
from ..compressed.key import key_of
from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..outcomes import Rejected, require
from ..primitives.integers import u32
from ..primitives.poseidon import POSEIDON252
from ..primitives.transcript import Transcript
from .classes import LengthClass, classes_of
from .compressed import PADDED_DERIVATION

MAGIC = b"OBKL"
FORMAT = 1


@dataclass(frozen=True)
class KeyList:
    words: bytes
    context: bytes  # without a sequence
    roots: dict[LengthClass, bytes]

    def model_key(self) -> int:
        transcript = Transcript.start("obelysk key list", stretched=False, suite=POSEIDON252)
        transcript.absorb_words("list", self.words)
        return int.from_bytes(transcript.digest(), "big")

    def key_for(self, statement: Statement) -> int:
        require(len(statement.sequences) == 1, "a key list covers only statements with one sequence")
        lengths = len(statement.sequences[0].prompt), len(statement.sequences[0].completion)
        for length_class, root in self.roots.items():
            if length_class.holds(*lengths):
                return key_of(root, self.context + u32(*lengths))
        raise Rejected("no class of the key list holds the lengths")


def read_key_list(reader: Reader, registration: Registration) -> KeyList:
    reader.expect("magic of a key list", MAGIC)
    reader.expect("format of a key list", u32(FORMAT))
    start = reader.offset
    reader.expect("derivation", u32(PADDED_DERIVATION))
    # A proof's key binds these, so a list with false ones accepts no proof.
    reader.take("version, suite and mode", 12)
    reader.require(reader.take("model id", 32) == registration.model_id, "the list is for another model")
    context = reader.data[start : reader.offset]
    listed = []
    while reader.remaining > 0:
        listed.append((LengthClass(reader.count("rows"), reader.count("checked rows")), reader.take("root of a class", 32)))
    reader.require(len(listed) > 0, "the list has no class")
    classes = [length_class for length_class, _ in listed]
    expected = [own for own in classes_of(registration.model) if own.rows <= classes[-1].rows]
    reader.require(classes == expected, "the list does not have the model's classes")
    return KeyList(reader.data[start:], context, dict(listed))
