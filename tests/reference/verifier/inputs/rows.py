"""Checks a statement against a model, and lays its tokens out in blocks of rows."""

from dataclasses import dataclass
from typing import TypeVar

from ..outcomes import require
from ..primitives.integers import lg
from .header import Sequence
from .model import Model

T = TypeVar("T")


@dataclass(frozen=True)
class Row:
    token: int | None  # None for padding
    position: int
    start: int


@dataclass(frozen=True)
class Source:
    """The row whose logits choose a token of a completion."""

    row: int
    position: int
    sequence: Sequence


@dataclass(frozen=True)
class CheckedRow:
    target: int
    source: Source | None  # None for padding


@dataclass(frozen=True)
class Rows:
    blocks: list[list[Row]]
    checked_blocks: list[list[CheckedRow]]
    sigma: int  # the variables of the last block's proved rows: tau, unless it is short
    lean: bool  # whether all layers are lean

    @property
    def tau(self) -> int:
        return lg(len(self.blocks[0]))

    @property
    def checked_tau(self) -> int:
        return lg(len(self.checked_blocks[0]))

    @property
    def proved_count(self) -> int:
        return ((len(self.blocks) - 1) << self.tau) + (1 << self.sigma)

    def first_seen(self, block: int, window: int) -> list[int]:
        """Returns the first row that each row of a block sees. It sees all rows from there to itself."""
        rows = enumerate(self.blocks[block], start=block << self.tau)
        return [max(row.start, i - window + 1) if window else row.start for i, row in rows]

    def blocks_met(self, block: int, window: int) -> range:
        return range(min(self.first_seen(block, window)) >> self.tau, block + 1)


def lay_out_rows(model: Model, sequences: list[Sequence], *, format_4: bool) -> Rows:
    require(len(sequences) > 0, "the statement has no sequence")
    rows: list[Row] = []
    checked = []
    for sequence in sequences:
        tokens = sequence.prompt + sequence.completion
        require(len(tokens) <= model.positions, "a sequence is longer than the model allows")
        require(max(tokens) < model.vocabulary, "a token is outside the vocabulary")
        start = len(rows)
        rows += [Row(token, position, start) for position, token in enumerate(tokens[:-1])]
        for position, target in enumerate(sequence.completion, start=len(sequence.prompt) - 1):
            checked.append(CheckedRow(target, Source(start + position, position, sequence)))
    require(len(checked) <= 4096, "the completions have too many tokens")
    require(len(rows) <= (16_384 if model.head_width <= 1024 else 4096), "the statement has too many tokens")
    padding_target = int(model.head_biases.argmax()) if len(model.head_biases) else 0
    blocks = in_blocks(rows, Row(None, 0, rows[-1].start))
    tau = lg(len(blocks[0]))
    sigma = max(2, lg(len(rows) - ((len(blocks) - 1) << tau)))
    short = format_4 and sigma < tau and sigma <= 6 and len(rows) <= 4096
    g = max((layer.score_shift for layer in model.layers), default=0)
    lean = format_4 and len(rows) <= 4096 and model.heads * (len(blocks) << tau) ** 2 >= 1 << max(19, g + 10)
    return Rows(blocks, in_blocks(checked, CheckedRow(padding_target, None)), sigma if short else tau, lean)


def in_blocks(rows: list[T], padding: T) -> list[list[T]]:
    log = lg(len(rows))
    size = 1 << min(log, max(6, log - 3), 9)
    padded = rows + [padding] * (-len(rows) % size)
    return [padded[i : i + size] for i in range(0, len(padded), size)]
