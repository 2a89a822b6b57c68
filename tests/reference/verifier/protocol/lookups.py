"""Step 1 of a span: LogUp. A tree adds up fractions that cancel if all lookups hold."""

from dataclasses import dataclass

from ..outcomes import require
from ..primitives.field import ZERO, Felt, Felts
from ..primitives.transcript import Transcript
from .tree import TreeLayer, check_tree


@dataclass(frozen=True)
class LeafClaim:
    """The extensions of the leaves at a point. The final sumcheck must still compare them with the columns."""

    alpha: Felt
    beta: Felt
    point: Felts
    numerator: Felt
    denominator: Felt


def check_lookup_tree(transcript: Transcript, tree: list[TreeLayer]) -> LeafClaim:
    alpha = transcript.draw("alpha")
    beta = transcript.draw("beta")
    leaves = check_tree(transcript, tree, "the lookup tree")
    require(leaves.sum == ZERO, "the lookups do not balance")
    return LeafClaim(alpha, beta, leaves.point, leaves.numerator, leaves.denominator)
