"""Parses the fields with which a span with indexed blocks starts."""

from dataclasses import dataclass
from itertools import groupby

from ..constraints.circuit import Circuit
from ..constraints.items import IndexedBlock
from ..inputs.reader import Reader
from ..outcomes import require
from ..primitives.field import BASIS
from ..primitives.integers import ceil_div, lg
from ..protocol.tree import TreeLayer, read_tree

# A histogram has at least a row for each index at which an entry may not be 0.
MIN_INDEX_LOG = 14
# A scaled index below 2^29 cannot wrap around.
SCALED_INDEX_LOG = 29
TREE_LOG = 24


@dataclass(frozen=True)
class ScoreTree:
    blocks: list[IndexedBlock]  # all of one size
    layers: list[TreeLayer]

    @property
    def block_variables(self) -> int:  # m_j
        return self.blocks[0].index.variables


@dataclass(frozen=True)
class Histogram:
    index_log: int  # b
    root: bytes
    nonce: int
    score_trees: list[ScoreTree]
    tree: list[TreeLayer]
    rows: int  # of its oracle


def cut_into_trees(blocks: list[IndexedBlock]) -> list[list[IndexedBlock]]:
    trees = []
    # The sort is stable, so blocks of one size keep the circuit's order.
    for m, run in groupby(sorted(blocks, key=lambda block: -block.index.variables), key=lambda block: block.index.variables):
        same_size = list(run)
        count = 1 << max(0, TREE_LOG - m)
        trees += [same_size[i : i + count] for i in range(0, len(same_size), count)]
    return trees


def read_histogram(reader: Reader, circuit: Circuit, score_shift: int) -> Histogram:
    b = reader.u32("variables of the histogram")
    require(MIN_INDEX_LOG <= b <= SCALED_INDEX_LOG - score_shift, "a histogram has too few or too many variables")
    rows = ceil_div(len(BASIS) << b, 1 << circuit.model.row_log)
    require(rows <= 2**22, "a histogram has too many rows")
    return Histogram(
        index_log=b,
        root=reader.take("root of the histogram", 32),
        nonce=reader.u64("nonce of the histogram"),
        score_trees=[
            ScoreTree(blocks, read_tree(reader, "score tree", blocks[0].index.variables + lg(len(blocks))))
            for blocks in cut_into_trees(circuit.indexed_blocks)
        ],
        tree=read_tree(reader, "histogram tree", b),
        rows=rows,
    )
