"""The soft cap on scores or logits: a table of cap * tanh, interpolated linearly."""

from ..constraints.circuit import Scope
from ..constraints.expression import Expression
from ..constraints.interval import signed
from ..inputs.features import SoftCap
from ..tables import lookup


def capped(over: Scope, raw: Expression, soft_cap: SoftCap | None) -> Expression:
    if soft_cap is None:
        return raw
    point, value, slope = over.columns(3)
    over.lookup(lookup.cap(soft_cap), point, value, slope)
    rest = over.column(signed(13))
    over.zero(2**13 * point + rest - raw)
    return value + slope * rest
