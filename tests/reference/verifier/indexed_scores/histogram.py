"""Shows that the histogram has the total weight of each index's scores, and that the entries follow from it."""

from dataclasses import dataclass

from ..constraints.expression import Column
from ..constraints.items import KAPPA, RHO, Point, coordinates
from ..outcomes import require
from ..primitives.field import ONE, ZERO, Felt, Felts, powers, total
from ..primitives.integers import lg, u64
from ..primitives.multilinear import eq_index, eq_table, extension
from ..primitives.transcript import Transcript
from ..protocol.bindings import Bindings
from ..protocol.tree import TreeClaim, check_tree
from ..tables.lookup import Table
from .proof import MIN_INDEX_LOG, Histogram


@dataclass(frozen=True)
class IndexClaim:
    """The columns' extensions at the point, times their coefficients, add up to `value`."""

    columns: list[Column]
    coefficients: Felts
    point: Point
    value: Felt


@dataclass(frozen=True)
class HistogramClaims:
    indices: list[tuple[Felt, IndexClaim]]  # each with its power of nu; the final sumcheck must still check them
    leaves: TreeClaim  # the opening must still check that its numerator is the committed histogram's


def check_histogram(transcript: Transcript, sent: Histogram, bindings: Bindings, tau: int, seed_bits: int) -> HistogramClaims:
    """Binds the point rho_j of each tree of scores."""
    trees = sent.score_trees
    gamma = transcript.draw_point("scores.gamma", max(lg(len(tree.blocks)) for tree in trees))
    delta = transcript.draw_point("scores.delta", lg(len(trees)))
    points = [bindings.point(RHO[:tau] + KAPPA[: tree.block_variables - tau]) + gamma[: lg(len(tree.blocks))] for tree in trees]
    require(all(ZERO not in z and ONE not in z for z in points), "a score has the weight 0")

    transcript.absorb("scores.index_log", u64(sent.index_log))
    transcript.absorb("scores.root", sent.root)
    transcript.grind(seed_bits, sent.nonce)
    beta = transcript.draw("scores.beta")
    lambda_ = transcript.draw("scores.lambda")

    sums = []
    indices = []
    for j, (tree, z) in enumerate(zip(trees, points, strict=True)):
        m = tree.block_variables
        scores = check_tree(transcript, tree.layers, "a tree of scores", weights=z)
        bindings.points[j] = scores.point
        places = eq_table(scores.point[m:])[: len(tree.blocks)]
        used = total(places)
        require(scores.numerator == used, "a score does not count exactly once")
        # Unused leaves have the denominator 1.
        value = used * beta + ONE - used - scores.denominator
        indices.append(IndexClaim([block.index for block in tree.blocks], places, coordinates(j)[:m], value))
        entries = [lambda_ * (bindings.value(block.weight) + lambda_ * bindings.value(block.before)) for block in tree.blocks]
        # The tree gives its first leaf the weight 1, and the others their ratio to it.
        sums.append(eq_index(0, z) * scores.sum + extension(entries, z[m:]))

    leaves = check_tree(transcript, sent.tree, "the histogram's tree")
    expected = denominators(trees[0].blocks[0].exponentials, beta, lambda_, leaves.point)
    require(leaves.denominator == expected, "the histogram's tree has false denominators")
    require(leaves.sum == extension(sums, delta), "the histogram does not balance the scores and their entries")

    _, *batching = powers(transcript.draw("scores.nu", degree=len(trees)), len(trees) + 1)
    return HistogramClaims(list(zip(batching, indices, strict=True)), leaves)


def denominators(exponentials: Table, beta: Felt, lambda_: Felt, point: Felts) -> Felt:
    """Evaluates the extension of D. That is beta - x, which is linear in the bits of x, except where an entry is not 0."""
    _, _, weights, befores = exponentials.columns[:, : 1 << MIN_INDEX_LOG].tolist()
    lambda_squared = lambda_ * lambda_
    corrections = []
    for x, (weight, before) in enumerate(zip(weights, befores, strict=True)):
        pole = beta - Felt(x)
        divisor = ONE + pole * (lambda_ * weight + lambda_squared * before)
        require(divisor != ZERO, "a denominator of the histogram is not defined")
        corrections.append(pole / divisor - pole)
    linear = beta - total(coordinate * (1 << k) for k, coordinate in enumerate(point))
    return linear + extension(corrections, point[:MIN_INDEX_LOG]) * eq_index(0, point[MIN_INDEX_LOG:])
