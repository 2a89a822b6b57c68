"""The feed-forward block of one token block, from its norm to the input of down."""

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Sent
from ..constraints.interval import Interval, exactly, signed, spanning, unsigned
from ..inputs.model import Layer, StreamProjection
from ..outcomes import require
from ..primitives.field import P
from ..tables import lookup
from .weights import LayerWeights, SplitInput, claim_input, project


def feed_forward(circuit: Circuit, layer: Layer, weights: LayerWeights, norm: Sent, *, lean: bool) -> SplitInput:
    table = lookup.activation(layer, lean=lean)
    gates = project(circuit, norm, weights.blocks["gate"], layer.gate_biases, bounded=not lean)
    over = circuit.over(gates[0].variables)
    limbs = []
    if layer.gated_shift == 0:
        for gate in gates:
            limbs.append((over.column(), over.column()))
            over.lookup(table, gate, *limbs[-1])
    else:
        for gate, up in zip(gates, project(circuit, norm, weights.blocks["up"], None), strict=True):
            activation = over.column()
            over.lookup(table, gate, activation)
            limbs.append(round_product(over, layer, activation * up, spanning(layer.activation) * signed(16)))
    return SplitInput(claim_input(circuit, [low for low, _ in limbs]), claim_input(circuit, [high for _, high in limbs]))


def round_product(
    over: Scope, layer: Layer, product: Expression, interval: Interval, *, into: StreamProjection | None = None
) -> tuple[Column, Column]:
    """Rounds s bits off a gated product that lies in `interval`, and returns its limbs as the input of `into`, or down."""
    s = layer.gated_shift
    a = (into or layer.down).limb_bits
    remainder = interval + exactly(1 << (s - 1)) - (signed(31 - s) << s)
    require(remainder.magnitude + (1 << s) - 1 < P, "a gated product can wrap around (W3)")
    low = over.column(unsigned(a))
    high = over.column(signed(31 - s - a))
    over.rounds_to(product, low + (high << a), s)
    return low, high
