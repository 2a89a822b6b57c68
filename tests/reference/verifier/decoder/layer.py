"""One pass of a layer or slice. Maps go by token block, and each finishes its step for all blocks."""

from ..constraints.circuit import Circuit
from ..experts.slots import Mixture
from ..inputs.rows import Rows
from ..inputs.segments import Segment
from .attention import Attention
from .boundary import receive, send, send_unchanged
from .dense_block import BlockSum
from .feed_forward import feed_forward
from .norm import normalise
from .residual import Branch, shift_stream
from .stream import Limbs, Stream
from .weights import claim_input, layer_weights


def add_layer(circuit: Circuit, rows: Rows, segment: Segment) -> None:
    model = circuit.model
    layer = model.layers[segment.layer]
    following = segment.layer + 1
    shares_norm = following < len(model.layers) and model.layers[following].features.shares_norm
    own = segment.own_blocks
    weights = layer_weights(circuit, layer)
    received = receive(circuit, rows)

    def incoming(t: int) -> Stream:
        return shift_stream(circuit, received[t].stream, layer.features.stream_shift)

    def send_on(t: int, x: Limbs) -> None:
        send(circuit, t, x, model.epsilon_before(following), received[t].norm if shares_norm else None)

    def add_attention() -> dict[int, Limbs]:
        mixes = Attention(circuit, rows, layer, weights).attend(received, own)
        o = Branch(circuit, layer, weights, "o")
        return {t: o.add_to(incoming(t), mixes[t]) for t in own}

    if layer.features.has_feed_forward:
        if layer.features.has_attention:
            limbs = add_attention()
            stream = {t: limbs[t].joined() for t in own}
            norms = ((t, normalise(circuit, limbs[t], layer.feed_forward_epsilon).blocks) for t in own)
        else:
            stream = {t: incoming(t) for t in own}
            norms = ((t, received[t].norm) for t in own)
        # `norms` is lazy, so each block's claim directly follows its norm.
        claimed = {t: (norm, claim_input(circuit, norm)) for t, norm in norms}
        if experts := layer.features.experts:
            inner = {t: Mixture(circuit, layer, experts, weights).apply(norm, claim) for t, (norm, claim) in claimed.items()}
        else:
            inner = {t: feed_forward(circuit, layer, weights, claim, lean=rows.lean_gate) for t, (_, claim) in claimed.items()}
        down = Branch(circuit, layer, weights, "down")
        if block := layer.features.dense_block:
            both = BlockSum(circuit, layer, block, weights, {t: claim for t, (_, claim) in claimed.items()}, lean=rows.lean_gate)
            for t in own:
                send_on(t, down.add_norm_to(stream[t], both.of(t, inner[t])))
        else:
            for t in own:
                send_on(t, down.add_to(stream[t], inner[t]))
    else:
        for t, x in add_attention().items():
            send_on(t, x)

    for t, copy in enumerate(received):
        if t not in own:
            send_unchanged(circuit, t, copy)
