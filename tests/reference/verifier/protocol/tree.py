"""A tree that adds up fractions. Each layer reduces a claim on its numerators and denominators to one on the layer below."""

from dataclasses import dataclass

from ..inputs.reader import Reader
from ..outcomes import require
from ..primitives.field import ONE, ZERO, Felt, Felts
from ..primitives.multilinear import eq
from ..primitives.sumcheck import Sumcheck
from ..primitives.transcript import Transcript


@dataclass(frozen=True)
class TreeLayer:
    rounds: list[Felts]
    children: Felts  # n_0, n_1, d_0, d_1


@dataclass(frozen=True)
class TreeClaim:
    """The tree has this sum if its leaves have these extensions at the point. The caller must still check them."""

    sum: Felt
    point: Felts
    numerator: Felt
    denominator: Felt


def read_tree(reader: Reader, name: str, depth: int, felts_per_round: int = 2) -> list[TreeLayer]:
    return [
        TreeLayer([reader.felts(f"{name} round", felts_per_round) for _ in range(j)], reader.felts(f"{name} children", 4))
        for j in range(depth)
    ]


def check_tree(transcript: Transcript, tree: list[TreeLayer], name: str, weights: Felts | None = None) -> TreeClaim:
    """With the point `weights`, leaf i counts eq(i, weights) / eq(0, weights) times. No coordinate of it may be 0 or 1."""
    z: Felts = ()
    tree_sum = numerator = denominator = ZERO
    for j, layer in enumerate(tree):
        n0, n1, d0, d1 = layer.children
        x: Felts = ()
        if j == 0:
            require(d0 * d1 != ZERO, f"{name} has the denominator 0")
            tree_sum = (n0 * d1 + n1 * d0) / (d0 * d1)
        else:
            mu = transcript.draw("logup.mu")
            sumcheck = Sumcheck(transcript, "logup.round", "logup.round", numerator + mu * denominator)
            for z_k, sent in zip(z, layer.rounds, strict=True):
                sumcheck.round(sent if len(sent) == 3 else complete_round(sent, sumcheck.claim, z_k))
            x = sumcheck.point
            require(sumcheck.claim == eq(z, x) * (n0 * d1 + n1 * d0 + mu * d0 * d1), f"a layer of {name} is false")
        transcript.absorb_felts("logup.mask", layer.children)
        y = transcript.draw("logup.merge")
        z = (y, *x)
        if weights is not None:
            # The sent n_1 includes the odd child's factor, but the layer below does not.
            weight = weights[len(tree) - 1 - j]
            n1 *= (ONE - weight) / weight
        numerator = n0 + y * (n1 - n0)
        denominator = d0 + y * (d1 - d0)
    return TreeClaim(tree_sum, z, numerator, denominator)


def complete_round(sent: Felts, claim: Felt, z_k: Felt) -> Felts:
    """Derives s(3). The polynomial s is eq(z_k, X) times a quadratic, whose third difference is 0."""
    s0, s2 = sent
    s1 = claim - s0
    e0, e1, e2, e3 = (z_k * (2 * x - 1) + Felt(1 - x) for x in range(4))
    require(ZERO not in (e0, e1, e2), "a round of a tree is not determined")
    return s0, s2, e3 * (s0 / e0 - s1 * 3 / e1 + s2 * 3 / e2)
