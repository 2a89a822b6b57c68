"""The values behind a circuit's names for points and for lists of the proof."""

from dataclasses import dataclass

from ..constraints.expression import Sent, SentList
from ..constraints.items import Point, PointName
from ..primitives.field import HALF, Felt, Felts


@dataclass(frozen=True)
class Bindings:
    lists: dict[SentList, Felts]
    points: dict[PointName, Felts]  # rho and kappa are added when they are drawn

    def value(self, sent: Sent) -> Felt:
        return self.lists[sent.source][sent.index]

    def point(self, point: Point) -> Felts:
        return tuple(Felt(HALF) if name == "halves" else self.points[name][k] for name, k in point)
