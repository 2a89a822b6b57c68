"""The claim on the histogram's oracle, whose four planes hold the coordinates of its elements."""

from ..primitives.field import BASIS, ZERO, Felt, Felts
from ..primitives.multilinear import eq_table
from ..protocol.tree import TreeClaim
from .proof import Histogram


def batch_planes(histogram: Histogram, leaves: TreeClaim, row_log: int) -> tuple[list[Felt], Felts, Felt]:
    """Returns Omega, the tile point and the claimed value."""
    e = min(histogram.index_log, row_log)
    tiles = [unit * tile_weight for unit in BASIS for tile_weight in eq_table(leaves.point[e:])]
    return tiles + [ZERO] * ((histogram.rows << (row_log - e)) - len(tiles)), leaves.point[:e], leaves.numerator
