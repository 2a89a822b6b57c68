"""Merkle leaves and multiproofs."""

from collections import deque
from collections.abc import Iterable
from hashlib import blake2s

from ..outcomes import require
from .blake2s import BLAKE2S
from .integers import Array
from .suite import Suite


def joint_leaf_hash(symbols_by_matrix: Iterable[Array]) -> bytes:
    encoded = (symbols.astype("<u4").tobytes() for symbols in symbols_by_matrix)
    parts = (data.ljust(32, b"\0") if len(data) <= 32 else BLAKE2S.leaf(data) for data in encoded)
    return blake2s(b"".join(parts), person=b"obk:join").digest()


def multiproof_root(suite: Suite, leaves: dict[int, bytes], depth: int, multiproof: list[bytes]) -> bytes:
    """Returns the root above the leaf hashes, which are given by position."""
    siblings = deque(multiproof)

    def next_sibling() -> bytes:
        require(len(siblings) > 0, "a multiproof is too short")
        return siblings.popleft()

    level = leaves
    for _ in range(depth):
        parents = {}
        for i in sorted({position // 2 for position in level}):
            left = level.get(2 * i) or next_sibling()
            right = level.get(2 * i + 1) or next_sibling()
            parents[i] = suite.node(left, right)
        level = parents
    require(not siblings, "a multiproof is too long")
    return level[0]
