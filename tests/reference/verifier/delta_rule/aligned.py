"""Aligned rows, on which every sequence starts a chunk, and the maps between rows that a delta slice reads through."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby

import numpy as np

from ..constraints.expression import Public
from ..inputs.rows import Rows
from ..primitives.integers import ceil_div

CHUNK_LOG = 6
CHUNK_ROWS = 1 << CHUNK_LOG

# Takes a row to the row that it reads, if there is one. Both are counted through all blocks.
RowMap = Callable[[int], int | None]


@dataclass(frozen=True)
class AlignedSequence:
    first_token_row: int
    token_rows: int  # with the padding, in the last sequence; 0 in an empty one
    rows: range  # its aligned rows


class AlignedRows:
    def __init__(self, rows: Rows) -> None:
        self.tau = rows.tau
        self.chunk_log = min(self.tau, CHUNK_LOG)  # c
        self.chunk = 1 << self.chunk_log
        self.cuts = [0, *rows.slots.later_cuts] if rows.slots else []
        self._sequence_of: list[AlignedSequence] = []
        self._of_token_row: list[int] = []
        for start, members in groupby(row.start for block in rows.blocks for row in block):
            self._append(start, len(list(members)))
        self.in_place = all(aligned == row for row, aligned in enumerate(self._of_token_row))
        while len(self._sequence_of) % (1 << self.tau):
            self._append(0, 0)
        self.blocks = range(len(self._sequence_of) >> self.tau)
        self.has_state = rows.in_link or any(map(self.has_successor, range(len(self._sequence_of))))

    def _append(self, first_token_row: int, token_rows: int) -> None:
        first = len(self._sequence_of)
        count = max(1, ceil_div(token_rows, self.chunk)) * self.chunk
        self._sequence_of += [AlignedSequence(first_token_row, token_rows, range(first, first + count))] * count
        self._of_token_row += range(first, first + token_rows)

    def rows_of(self, block: int) -> range:
        return range(block << self.tau, (block + 1) << self.tau)

    def public(self, block: int, condition: Callable[[int], bool]) -> Public:
        return Public(np.array([condition(row) for row in self.rows_of(block)], dtype=np.int64), self.tau)

    def chunk_start(self, row: int) -> int:
        return row - row % self.chunk

    def is_first(self, row: int) -> bool:
        """Returns whether the row's chunk takes its state from no other chunk."""
        return self.chunk_start(row) in (self._sequence_of[row].rows.start, *self.cuts)

    def has_successor(self, row: int) -> bool:
        """The successor of the row's chunk is the next chunk, or the slot of a cut."""
        following = self.chunk_start(row) + self.chunk
        return following in self._sequence_of[row].rows or following in self.cuts

    def back(self, distance: int) -> RowMap:
        def token_row(row: int) -> int | None:
            sequence = self._sequence_of[row]
            position = row - sequence.rows.start - distance
            return sequence.first_token_row + position if 0 <= position < sequence.token_rows else None

        return token_row

    def of_token_row(self, row: int) -> int:
        return self._of_token_row[row]

    def before_in_chunk(self, row: int) -> int | None:
        return row - 1 if row % self.chunk else None

    def before_in_sequence(self, row: int) -> int | None:
        return row - 1 if row - 1 in self._sequence_of[row].rows else None

    def last(self, row: int) -> int | None:
        return self.chunk_start(row) + self.chunk - 1 if self.has_successor(row) else None

    def next_chunk(self, row: int) -> int | None:
        return row + self.chunk if self.has_successor(row) and not self.is_before_cut(row) else None

    def is_before_cut(self, row: int) -> bool:
        return self.chunk_start(row) + self.chunk in self.cuts
