"""Checks the opened symbols against their roots, and follows them through the folds."""

from dataclasses import dataclass
from itertools import accumulate, pairwise

from ..outcomes import require
from ..primitives.blake2s import BLAKE2S
from ..primitives.code import Code
from ..primitives.field import Felt, Felts, encode
from ..primitives.integers import Array
from ..primitives.merkle import joint_leaf_hash, multiproof_root
from ..primitives.suite import Suite
from .proof import FOLDS_PER_WORD, GroupProof, OpenedOracle, Opening

LEAF_SIZE = 1 << FOLDS_PER_WORD


def by_query(oracle: OpenedOracle, queries: int, rows: int) -> Array:
    require(len(oracle.symbols) == queries * rows, "an oracle has the wrong number of symbols")
    return oracle.symbols.reshape(queries, rows)


def open_separate_tree(suite: Suite, oracle: OpenedOracle, root: bytes, rows: int, positions: list[int], depth: int) -> Array:
    """Returns the committed symbols of an oracle with a tree of its own, indexed by [query, row]."""
    symbols = by_query(oracle, len(positions), rows)
    leaves = {position: suite.leaf(symbols[i].astype("<u4").tobytes()) for i, position in enumerate(positions)}
    require(multiproof_root(suite, leaves, depth, oracle.multiproof) == root, "the opened symbols are not the committed ones")
    return symbols


@dataclass(frozen=True)
class JointTree:
    root: bytes
    multiproof: list[bytes]
    parts: list[Array]  # each indexed by [query, row]


def open_joint_trees(group: GroupProof, positions: list[int], depth: int) -> list[Array]:
    """Returns each oracle's committed symbols, indexed by [query, row]."""
    # Trees go by name and not by root, because a link's own state may have the root of its parent's.
    trees: dict[str, JointTree] = {}
    oracles = iter(group.opening.oracles)

    def open_next(name: str, root: bytes, rows_by_part: list[int]) -> Array:
        oracle = next(oracles)
        require(name not in trees or not oracle.multiproof, "an oracle has a multiproof of its own")
        tree = trees.setdefault(name, JointTree(root, oracle.multiproof, []))
        opened = by_query(oracle, len(positions), sum(rows_by_part))
        tree.parts.extend(opened[:, start:end] for start, end in pairwise(accumulate(rows_by_part, initial=0)))
        return opened

    symbols: list[Array] = []
    for span in group.spans:
        if span.segments[0].later_pass:
            # It must send no symbols, and reads those of its layer's first pass.
            open_next("weights", group.weight_root, [])
            symbols.append(trees["weights"].parts[-1])
        else:
            symbols.append(open_next("weights", group.weight_root, span.circuit.weight_rows_by_segment))
        symbols.append(open_next("values", group.value_root, [span.layout.value_rows]))
        symbols += [open_next(s.tree.name, s.tree.root, s.rows_by_layer) for s in span.states]
        if histogram := span.histogram:
            # Each has a tree of its own.
            symbols.append(open_next(f"histogram of segment {span.segments[0].index}", histogram.root, [histogram.rows]))

    for name, tree in trees.items():
        leaves = {position: joint_leaf_hash(part[i] for part in tree.parts) for i, position in enumerate(positions)}
        found = multiproof_root(BLAKE2S, leaves, depth, tree.multiproof)
        require(found == tree.root, f"the opening misses the root of the {name}")
    return symbols


def check_words(suite: Suite, code: Code, opening: Opening, alpha: Felts, expected: dict[int, Felt]) -> None:
    """`expected` has the oracles' combined symbol at each queried position."""
    for j, (word, root) in enumerate(zip(opening.words, opening.word_roots, strict=True)):
        folds = range(FOLDS_PER_WORD * j, FOLDS_PER_WORD * (j + 1))
        indices = sorted({position // LEAF_SIZE for position in expected})
        require(len(word.symbols) == LEAF_SIZE * len(indices), "a word has the wrong number of symbols")
        leaves = {index: word.symbols[LEAF_SIZE * i : LEAF_SIZE * (i + 1)] for i, index in enumerate(indices)}
        hashes = {index: suite.leaf(encode(leaf)) for index, leaf in leaves.items()}
        found = multiproof_root(suite, hashes, code.length_log - folds.stop, word.multiproof)
        require(found == root, "a word is not the committed one")
        for position, symbol in expected.items():
            require(leaves[position // LEAF_SIZE][position % LEAF_SIZE] == symbol, "a word lacks an expected symbol")
        for k in folds:
            leaves = {index: code.fold(leaf, index * len(leaf), k, alpha[k]) for index, leaf in leaves.items()}
        expected = {index: symbol for index, (symbol,) in leaves.items()}

    for position, symbol in expected.items():
        require(code.symbol(opening.message, len(alpha), position) == symbol, "the last word does not encode the final message")
