"""Divides a proof into segments, spans and groups."""

from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby, islice

from ..outcomes import require
from ..primitives.integers import ceil_div
from .model import Model
from .registration import Registration
from .rows import PAGE_ROWS, Rows

MAX_PASS_COST = 36
MAX_SEGMENTS = 2048
MAX_SPAN_LAYERS = 8


class Kind(Enum):
    EMBEDDING = auto()
    LAYER = auto()
    HEAD = auto()


@dataclass(frozen=True)
class Segment:
    index: int
    kind: Kind
    weight_root: bytes
    # These describe the pass of a layer.
    layer: int = 0
    own_blocks: range = range(0)
    later_pass: bool = False


Span = list[Segment]
Group = list[Span]


def divide(registration: Registration, rows: Rows) -> list[Group]:
    longest = longest_span(registration.model, rows.proved_count, rows.inherited) if registration.several_groups else 1
    groups = []
    for _, segments in groupby(list_segments(registration.roots, rows), key=lambda segment: segment.weight_root):
        runs = groupby(segments, key=lambda segment: segment.kind)
        groups.append([span for _, run in runs for span in even_spans(list(run), longest)])
    return groups


def list_segments(roots: list[bytes], rows: Rows) -> list[Segment]:
    segments = [Segment(0, Kind.EMBEDDING, roots[0])]
    for layer, root in enumerate(roots[1:-1]):
        for number, own_blocks in enumerate(passes(len(rows.blocks))):
            segments.append(Segment(len(segments), Kind.LAYER, root, layer, own_blocks, later_pass=number > 0))
    segments.append(Segment(len(segments), Kind.HEAD, roots[-1]))
    require(len(segments) <= MAX_SEGMENTS, "the proof has too many segments")
    return segments


def passes(blocks: int) -> list[range]:
    result = []
    end = blocks
    while end > 0:
        start = min(first for first in range(end) if sum(i + 1 for i in range(first, end)) <= MAX_PASS_COST)
        result.append(range(start, end))
        end = start
    return result


def longest_span(model: Model, rows: int, inherited: int) -> int:
    paged = ceil_div(inherited, PAGE_ROWS) * PAGE_ROWS
    longest = MAX_SPAN_LAYERS
    for layer in model.layers:
        experts = layer.features.experts
        latents = layer.features.latents.width if layer.features.latents else 0
        dense = layer.features.dense_block.width if layer.features.dense_block else 0
        active_width = model.inner_width_of(layer) * (experts.slots if experts else 1) + dense
        stored_width = model.inner_width_of(layer) * (experts.count if experts else 1) + dense
        attention_width = model.heads * model.head_width
        values = rows * (model.width + latents + active_width + model.heads * (model.head_width + rows))
        values += paged * (rows * model.heads + model.key_heads * model.head_width // 4)
        weights = model.width * (4 * attention_width + 3 * stored_width) + latents * (model.width + 3 * attention_width)
        weights += 1 << model.row_log
        longest = min(longest, 2**21 // values, 2**27 // weights, 2**20 // (weights >> model.tile_log))
    return max(longest, 1)


def even_spans(segments: list[Segment], longest: int) -> list[Span]:
    """Returns the fewest spans, with lengths that differ by at most one, longest first."""
    count = ceil_div(len(segments), longest)
    length, longer = divmod(len(segments), count)
    remaining = iter(segments)
    return [list(islice(remaining, length + (i < longer))) for i in range(count)]
