"""The forms in which a circuit holds one token block of the residual stream."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..constraints.expression import Column, Expression, add_up
from ..constraints.interval import Interval, signed


@dataclass(frozen=True)
class Stream:
    """One expression per channel block, and the range of their values."""

    blocks: Sequence[Expression]
    interval: Interval


@dataclass(frozen=True)
class Limbs:
    """Signed numbers of `bits` bits. Each channel block maps j to its limb of weight 2^(8 j); a missing limb is 0."""

    blocks: list[dict[int, Column]]
    bits: int

    def limb(self, j: int) -> list[Column]:
        return [block[j] for block in self.blocks]

    def joined(self) -> Stream:
        return Stream([join(block) for block in self.blocks], signed(self.bits))


def join(limbs: dict[int, Column]) -> Expression:
    return add_up(limb << (8 * j) for j, limb in limbs.items())
