"""Norms of projections, for one token block: of queries and keys with gains, and of values and latents without."""

from collections.abc import Sequence

from ..constraints.circuit import Circuit
from ..constraints.expression import Column
from ..constraints.interval import signed
from ..inputs.model import Blocks
from ..tables import lookup
from .norm import normalise
from .stream import Limbs

WHOLE = Blocks(count=1, log=0)


def normalise_projection(
    circuit: Circuit, y: list[Column], epsilon: int, heads: Blocks = WHOLE, gains: Sequence[Column] = ()
) -> list[Column]:
    """Each of the `heads` has its own norm. Their sets are the units."""
    over = circuit.over(y[0].variables)
    result = list(y)
    for first in range(heads.count):
        unit = range(first, len(y), heads.count)
        # The norm reads 2^8 y, so the bytes of y are its two upper limbs.
        x = Limbs([], bits=24)
        for i in unit:
            low, high = over.columns(2)
            over.lookup(lookup.two_bytes(), low, high + 128)
            over.zero(low + 2**8 * high - y[i])
            x.blocks.append({1: low, 2: high})
        for i, u in zip(unit, normalise(circuit, x, epsilon, head_variables=heads.log).blocks, strict=True):
            result[i] = u
            if gains:
                result[i] = over.column(signed(16))
                over.rounds_to(gains[i] * u, result[i], 14)
    return result
