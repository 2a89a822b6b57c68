"""The feed-forward block of one token block, from its norm to the input of down."""

from ..constraints.circuit import Circuit
from ..constraints.expression import Sent
from ..constraints.interval import exactly, signed, spanning, unsigned
from ..inputs.model import Layer
from ..outcomes import require
from ..primitives.field import P
from ..tables import lookup
from .weights import LayerWeights, SplitInput, claim_input, project


def feed_forward(circuit: Circuit, layer: Layer, weights: LayerWeights, norm: Sent, *, lean: bool) -> SplitInput:
    s = layer.gated_shift
    a = layer.down.limb_bits
    table = lookup.activation(layer, lean=lean)
    gates = project(circuit, norm, weights.blocks["gate"], layer.gate_biases, bounded=not lean)
    over = circuit.over(gates[0].variables)
    lows = []
    highs = []
    if s == 0:
        for gate in gates:
            lows.append(over.column())
            highs.append(over.column())
            over.lookup(table, gate, lows[-1], highs[-1])
    else:
        remainder = spanning(layer.activation) * signed(16) + exactly(1 << (s - 1)) - (signed(31 - s) << s)
        require(remainder.magnitude + (1 << s) - 1 < P, "a gated product can wrap around (W3)")
        for gate, up in zip(gates, project(circuit, norm, weights.blocks["up"], None), strict=True):
            activation = over.column()
            over.lookup(table, gate, activation)
            lows.append(over.column(unsigned(a)))
            highs.append(over.column(signed(31 - s - a)))
            over.rounds_to(activation * up, lows[-1] + (highs[-1] << a), s)
    return SplitInput(claim_input(circuit, lows), claim_input(circuit, highs))
