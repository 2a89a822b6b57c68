"""Links with indexed scores: the golden ones, histograms of other sizes, and damage."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from verifier.primitives.integers import ceil_div, lg, u32

from .cases import GOLDEN, Case, Kind
from .continued import Vector, damaged_links, first_field, read_step, read_vector, valid
from .damage import overwrite

FOLDER = GOLDEN / "indexed-1"
FELT_BYTES = 16
ROW_ROUND_BYTES = 2 * FELT_BYTES + 8


def indexed_cases(seed: int, *, long: bool) -> Iterator[Case]:
    prompt = read_vector(FOLDER / "dense/prompt.obk", [])
    yield replace(prompt.case, expected=valid({"inherited_tokens": 0}))
    yield replace(read_vector(FOLDER / "window/prompt.obk", []).case, expected=valid({"inherited_tokens": 0}))
    step, _ = read_step(FOLDER / "sinks")
    yield step.case
    yield from size_cases(step)

    random = Random(f"{seed} indexed")
    for vector in (step, prompt) if long else (step,):
        added = [field for field in vector.reader.fields if "histogram" in field.name or field.name.startswith("score tree")]
        yield from damaged_links(vector, added, random, long=long)


def size_cases(vector: Vector) -> Iterator[Case]:
    """The vector must be one link with one histogram."""
    (span,) = (span for span in vector.chain[0].proof.spans if span.histogram)
    model = span.circuit.model
    largest = 29 - model.layers[span.segments[0].layer].score_shift
    for b in (13, 14, largest, largest + 1):
        kind = Kind.HISTOGRAM_AT_LIMIT if 14 <= b <= largest else Kind.HISTOGRAM_BEYOND_LIMIT
        name = f"{vector.case.name}, a histogram of {b} variables"
        yield replace(vector.case, kind=kind, name=name, proof=resized(vector, b, model.row_log))


def resized(vector: Vector, b: int, row_log: int) -> bytes:
    """Gives the histogram's tree and row rounds the lengths that b implies, so that only its limits can stop a parser."""
    proof = vector.case.proof
    # Layer j has j rounds of two felts, and four children.
    tree_bytes = FELT_BYTES * sum(2 * j + 4 for j in range(b))
    row_bytes = ROW_ROUND_BYTES * lg(ceil_div(4 << b, 1 << row_log))
    # The later fields go first, so that the earlier ones stay where they are.
    for name, length in (("histogram row round", row_bytes), ("histogram tree", tree_bytes)):
        fields = [field for field in vector.reader.fields if name in field.name]
        start, end = fields[0].start, fields[-1].end
        proof = proof[:start] + proof[start:end][:length].ljust(length, b"\0") + proof[end:]
    return overwrite(proof, first_field(vector.reader, "variables of the histogram").start, u32(b))
