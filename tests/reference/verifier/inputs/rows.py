"""Lays a statement's tokens out in blocks of rows."""

from dataclasses import dataclass
from typing import TypeVar

from ..continued.link import Link, Role
from ..decoding.bounds import bounds
from ..padded.statement import Padding
from ..primitives.integers import ceil_div, lg
from .model import Model
from .sequence import Sampling, Sequence, TokenList

T = TypeVar("T")

PAGE_LOG = 9
PAGE_ROWS = 1 << PAGE_LOG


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
    prompt: list[int]


@dataclass(frozen=True)
class Bounds:
    candidates: list[int]
    logits: list[int]  # the largest that each token of the vocabulary may have


@dataclass(frozen=True)
class CheckedRow:
    tokens: TokenList  # its anchor is the target
    source: Source | None = None  # None for padding
    noise: Sampling | None = None
    mask: int | None = None
    limb_sums: tuple[int, int] | None = None  # of a scored row
    bounds: Bounds | None = None  # of a bounded row

    @property
    def tokens_without_gap(self) -> list[int]:
        return self.bounds.candidates if self.bounds else list(self.tokens.differences)


@dataclass(frozen=True)
class Rows:
    blocks: list[list[Row]]
    checked_blocks: list[list[CheckedRow]]
    sigma: int  # the variables of the last block's proved rows: tau, unless it is short
    lean: bool  # whether all layers are lean
    in_link: bool
    inherited: int  # the rows of the text before these: n in a link, else 0
    indexed: bool = False  # whether the link is indexed, which overrides `lean`
    padded: bool = False  # whether the head's shape must not depend on the lengths and the masks

    @property
    def tau(self) -> int:
        return lg(len(self.blocks[0]))

    @property
    def checked_tau(self) -> int:
        return lg(len(self.checked_blocks[0]))

    @property
    def lean_gate(self) -> bool:
        return self.lean or self.indexed

    @property
    def lean_softmax(self) -> bool:
        return self.lean and not self.indexed

    @property
    def proved_count(self) -> int:
        return ((len(self.blocks) - 1) << self.tau) + (1 << self.sigma)

    def first_seen(self, block: int, window: int) -> list[int]:
        """Returns the first row that each row of a block sees. It sees all rows from there to itself."""
        rows = enumerate(self.blocks[block], start=block << self.tau)
        return [max(row.start, i - window + 1) if window else row.start for i, row in rows]

    def blocks_met(self, block: int, window: int) -> range:
        return range(min(self.first_seen(block, window)) >> self.tau, block + 1)

    def first_inherited_seen(self, block: int, window: int) -> list[int]:
        """Returns the first row of the text that each row of a block sees. It sees the inherited rows from there on."""
        own = range(block << self.tau, (block + 1) << self.tau)
        return [max(0, self.inherited + i + 1 - window) if window else 0 for i in own]

    def pages_met(self, block: int, window: int) -> range:
        first = min(self.first_inherited_seen(block, window))
        return range(first >> PAGE_LOG, ceil_div(self.inherited, PAGE_ROWS)) if first < self.inherited else range(0)


def lay_out_rows(
    model: Model, sequences: list[Sequence], *, format_4: bool, link: Link | None = None, padding: Padding | None = None
) -> Rows:
    """A link also has the rules of format 4."""
    n = link.inherited if link else 0
    rows: list[Row] = []
    checked = []
    for sequence in sequences:
        start = len(rows)
        text = (padding.filled if padding else sequence).text
        rows += [Row(token, position, start) for position, token in enumerate(text[n:-1], start=n)]
        if not (link and link.role is Role.ENDS_WITHIN_PROMPT):
            checked += checked_rows(model, sequence, start - n)
    padding_row = CheckedRow(TokenList(padding_target(model)))
    if padding:
        checked += [padding_row] * (padding.checked_rows - len(checked))
    blocks = in_blocks(rows, Row(None, 0, rows[-1].start), min(block_log(len(rows)), 9))
    tau = lg(len(blocks[0]))
    sigma = max(2, lg(len(rows) - ((len(blocks) - 1) << tau)))
    short = format_4 and not link and sigma < tau and sigma <= 6 and len(rows) <= 4096
    g = max((layer.score_shift for layer in model.layers), default=0)
    padded = len(blocks) << tau
    lean = format_4 and n + padded <= 4096 and model.heads * padded * (padded + 2 * n) >= 1 << max(19, g + 10)
    checked_blocks = in_blocks(checked, padding_row, block_log(len(checked))) if checked else [[padding_row]]
    return Rows(
        blocks, checked_blocks, sigma if short else tau, lean, in_link=link is not None, inherited=n, padded=padding is not None
    )


def checked_rows(model: Model, sequence: Sequence, start: int) -> list[CheckedRow]:
    """`start` is the row that position 0 would have. It is negative in a link that inherits rows."""
    prompt = sequence.whole_prompt
    positions = map(sequence.source_position, range(len(sequence.completion)))
    sources = [Source(start + position, position, prompt) for position in positions]
    rows = []
    if sequence.bounded:
        for i, source in enumerate(sources):
            row_bounds = Bounds(list(sequence.candidates[i]), bounds(model, sequence, i))
            rows.append(CheckedRow(TokenList(sequence.completion[i]), source, bounds=row_bounds))
    elif not sequence.scored_rows_decide:
        noise = sequence.sampling if sequence.noisy else None
        rows += [CheckedRow(sequence.deciding_list(i), source, noise, sequence.masks.get(i)) for i, source in enumerate(sources)]
    return rows + [CheckedRow(row.tokens, sources[i], limb_sums=row.limb_sums) for i, row in enumerate(sequence.scored_rows)]


def block_log(rows: int) -> int:
    return min(lg(rows), max(6, lg(rows) - 3))


def in_blocks(rows: list[T], padding: T, log: int) -> list[list[T]]:
    size = 1 << log
    padded = rows + [padding] * (-len(rows) % size)
    return [padded[i : i + size] for i in range(0, len(padded), size)]


def padding_target(model: Model) -> int:
    """Returns the token that a row of zeros chooses: the first with the largest logit."""
    logits = model.head_biases.tolist() or [0] * model.vocabulary
    for j in model.suppressed:
        logits[j] -= 2**29
    return int(logits.index(max(logits)))
