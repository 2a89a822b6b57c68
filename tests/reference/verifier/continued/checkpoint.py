"""Checkpoints, their ids and their `.obc` files."""

from dataclasses import dataclass
from functools import cached_property

from ..inputs.reader import Reader
from ..primitives.integers import u32, u64
from ..primitives.transcript import Transcript

MAGIC = b"OBKK"
FORMAT = 1
HYBRID_FORMAT = 2
SLOT_ROWS = 64  # a slot's position is a multiple of this
MAX_TEXT_ROWS = 32_768
MIN_SECURITY_THOUSANDTHS = 96_000


@dataclass(frozen=True)
class Checkpoint:
    model_id: bytes
    ids: list[int]
    state_roots: list[bytes]  # by group
    security_thousandths: int  # of a bit; the id does not cover it
    prompt_slot: int | None = None  # p, of a hybrid

    @cached_property
    def id(self) -> bytes:
        transcript = Transcript.start("obelysk checkpoint", stretched=False)
        transcript.absorb("model", self.model_id)
        transcript.absorb("ids", u32(*self.ids))
        for root in self.state_roots:
            transcript.absorb("state", root)
        if self.prompt_slot is not None:
            transcript.absorb("prompt slot", u64(self.prompt_slot))
        return transcript.digest()

    def encode(self) -> bytes:
        ids = u32(len(self.ids), *self.ids)
        roots = u32(len(self.state_roots)) + b"".join(self.state_roots)
        number, slot = (FORMAT, b"") if self.prompt_slot is None else (HYBRID_FORMAT, u32(self.prompt_slot))
        return MAGIC + u32(number) + self.model_id + ids + roots + slot + u32(self.security_thousandths) + self.id


def read_checkpoint(reader: Reader) -> Checkpoint:
    reader.expect("magic", MAGIC)
    number = reader.u32("format")
    reader.require(number in (FORMAT, HYBRID_FORMAT), "the format is unknown")
    checkpoint = Checkpoint(
        model_id=reader.take("model id", 32),
        ids=reader.array("token ids", "<u4", reader.count("token ids", MAX_TEXT_ROWS)).tolist(),
        state_roots=reader.digests("state roots", reader.count("state roots", 2048)),
        prompt_slot=reader.u32("prompt slot") if number == HYBRID_FORMAT else None,
        security_thousandths=reader.u32("security level"),
    )
    if (slot := checkpoint.prompt_slot) is not None:
        reader.require(slot % SLOT_ROWS == 0 and slot <= len(checkpoint.ids), "the prompt slot is at no chunk of the text")
    reader.require(checkpoint.security_thousandths >= MIN_SECURITY_THOUSANDTHS, "the security level is too low")
    reader.require(reader.take("id", 32) == checkpoint.id, "the id does not match the contents")
    reader.require(reader.remaining == 0, "trailing bytes")
    return checkpoint
