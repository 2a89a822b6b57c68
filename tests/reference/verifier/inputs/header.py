"""Parses a proof's header, which holds the statement, and checks it against a registration whose ranges are checked."""

from dataclasses import dataclass

from ..continued.link import LINK_FORMAT, Link, read_link
from ..outcomes import require
from ..padded.statement import Padding, is_padded, read_padded
from ..primitives.field import Felts
from ..primitives.integers import u32
from ..primitives.transcript import BLAKE2S_SUITE
from ..token_lists.parsing import read_token_lists
from .reader import Reader
from .registration import Registration
from .sequence import Sampling, Sequence
from .statement import check_statement

CHAINED_MODE = 0


@dataclass(frozen=True)
class Header:
    mode: int
    ids: list[int]
    sequences: list[Sequence]
    sequence_bytes: bytes
    output_bytes: bytes
    value_roots: list[bytes]
    seed_nonce: int
    boundary_values: Felts
    link: Link | None
    padding: Padding | None


def read_header(reader: Reader, registration: Registration, *, is_link: bool = False) -> Header:
    reader.expect("magic", b"OBKP")
    reader.expect("format", u32(LINK_FORMAT if is_link else 4 if registration.several_groups else 3))
    reader.expect("suite", bytes([BLAKE2S_SUITE]))
    mode = reader.u8("mode", 2)
    require(reader.take("model id", 32) == registration.model_id, "the proof is for another model")
    ids = [reader.u32("token id") for _ in range(reader.count("token ids", 17_408))]
    count = reader.count("sequences", 1024)
    start = reader.offset
    sequences = read_sequences(reader, count, ids)
    sequence_bytes = reader.data[start : reader.offset]
    output_length = 8 * reader.count("output values", 2**21)
    output_bytes = reader.data[reader.offset : reader.offset + output_length]
    padding = None
    with reader.exactly("token lists", output_length):
        if is_padded(output_bytes) and not is_link:
            check_statement(registration.model, sequences)
            sequence, padding = read_padded(reader, registration, sequences)
            sequences = [sequence]
        elif output_length > 0:
            read_token_lists(reader, registration, sequences, in_link=is_link)
    value_roots = reader.digests("value roots", reader.count("value roots", 2**12))
    seed_nonce = reader.u64("seed nonce")
    boundary_values = reader.felts("boundary values", reader.count("boundary values"))
    link = read_link(reader, registration, mode, sequences) if is_link else None
    check_statement(registration.model, sequences)
    require(not (registration.stretched and mode == CHAINED_MODE), "a stretched registration has no mode 0")
    return Header(mode, ids, sequences, sequence_bytes, output_bytes, value_roots, seed_nonce, boundary_values, link, padding)


def read_sequences(reader: Reader, count: int, ids: list[int]) -> list[Sequence]:
    sequences = []
    start = 0
    for _ in range(count):
        prompt_length = reader.u32("prompt length")
        sampled, completion_length = divmod(reader.u32("completion length"), 2**31)
        sampling = Sampling(reader.u32("temperature"), reader.u64("sampling seed")) if sampled else None
        require(prompt_length > 0 and completion_length > 0, "a prompt or completion is empty")
        middle = start + prompt_length
        end = middle + completion_length
        sequences.append(Sequence(ids[start:middle], ids[middle:end], sampling))
        start = end
    require(start == len(ids), "the sequences do not cover the token ids")
    return sequences
