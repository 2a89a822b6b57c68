"""The gate on a mix of attention, or on the output of the delta rule: "The output gate" in docs/specification/delta-rule.md."""

from collections.abc import Sequence

from ..constraints.circuit import Circuit
from ..constraints.expression import Expression, Sent
from ..constraints.interval import Interval, spanning
from ..inputs.model import Layer
from ..tables import lookup
from .feed_forward import round_product
from .weights import LayerWeights, SplitInput, claim_input, project


def gate_output(
    circuit: Circuit, layer: Layer, weights: LayerWeights, norm: Sent, blocks: Sequence[Expression], interval: Interval
) -> SplitInput:
    """`blocks` are those of one token block, and lie in `interval`. Returns the input of o."""
    table = lookup.activation(layer, lean=True)
    gates = project(circuit, norm, weights.blocks["output gate"], None, bounded=False)
    over = circuit.over(gates[0].variables)
    limbs = []
    for gate, y in zip(gates, blocks, strict=True):
        activation = over.column()
        over.lookup(table, gate, activation)
        limbs.append(round_product(over, layer, activation * y, spanning(layer.activation) * interval, into=layer.o))
    return SplitInput(claim_input(circuit, [low for low, _ in limbs]), claim_input(circuit, [high for _, high in limbs]))
