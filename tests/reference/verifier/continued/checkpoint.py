"""Checkpoints, their ids and their `.obc` files."""

from dataclasses import dataclass
from functools import cached_property

from ..inputs.reader import Reader
from ..primitives.integers import u32
from ..primitives.transcript import Transcript

MAGIC = b"OBKK"
FORMAT = 1
MAX_TEXT_ROWS = 32_768


@dataclass(frozen=True)
class Checkpoint:
    model_id: bytes
    ids: list[int]
    state_roots: list[bytes]  # by group
    security_thousandths: int  # of a bit; the id does not cover it

    @cached_property
    def id(self) -> bytes:
        transcript = Transcript.start("obelysk checkpoint", stretched=False)
        transcript.absorb("model", self.model_id)
        transcript.absorb("ids", u32(*self.ids))
        for root in self.state_roots:
            transcript.absorb("state", root)
        return transcript.digest()

    def encode(self) -> bytes:
        ids = u32(len(self.ids), *self.ids)
        roots = u32(len(self.state_roots)) + b"".join(self.state_roots)
        return MAGIC + u32(FORMAT) + self.model_id + ids + roots + u32(self.security_thousandths) + self.id


def read_checkpoint(reader: Reader) -> Checkpoint:
    reader.expect("magic", MAGIC)
    reader.expect("format", u32(FORMAT))
    checkpoint = Checkpoint(
        model_id=reader.take("model id", 32),
        ids=reader.array("token ids", "<u4", reader.count("token ids", MAX_TEXT_ROWS)).tolist(),
        state_roots=reader.digests("state roots", reader.count("state roots", 2048)),
        security_thousandths=reader.u32("security level"),
    )
    reader.require(reader.take("id", 32) == checkpoint.id, "the id does not match the contents")
    reader.require(reader.remaining == 0, "trailing bytes")
    return checkpoint
