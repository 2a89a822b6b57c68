"""A dense block beside a layer's experts, and the sum of their normalised outputs."""

from dataclasses import replace

from ..constraints.circuit import Circuit
from ..constraints.expression import Sent
from ..inputs.features import DenseBlock, Features, PostNorm
from ..inputs.model import Layer
from .feed_forward import feed_forward
from .residual import Branch, Split, add, zero_stream
from .stream import Limbs
from .weights import LayerWeights, SplitInput


class BlockSum:
    """Creating it appends the dense block of every token block, and then the gains of both norms."""

    def __init__(
        self, circuit: Circuit, layer: Layer, block: DenseBlock, weights: LayerWeights, norms: dict[int, Sent], *, lean: bool
    ) -> None:
        self.circuit = circuit
        self.shift = block.sum_shift
        # A layer with experts has no biases of gate and down, so neither has this block.
        down = replace(layer.down, limb_bits=block.limb_bits, shift=block.shift)
        dense = replace(layer, gated_shift=block.gated_shift, down=down)
        matrices = {name: weights.blocks[f"dense {name}"] for name in ("gate", "up", "down")}
        self.inner = {t: feed_forward(circuit, dense, LayerWeights(matrices, {}), norm, lean=lean) for t, norm in norms.items()}

        def branch(name: str, own: Layer, own_weights: LayerWeights) -> Branch:
            features = Features(post_norms={"down": PostNorm(block.epsilons[name], block.sum_shift, keeps_fraction=True)})
            gains = {"down": weights.gains[name]}
            return Branch(circuit, replace(own, features=features), replace(own_weights, gains=gains), "down")

        self.dense = branch("dense", dense, LayerWeights(matrices, {}))
        self.experts = branch("experts", layer, weights)

    def of(self, t: int, routed: SplitInput) -> Limbs:
        """Returns the sum for token block t, whose experts give `routed` to their down projection."""
        dense = self.dense.norm_times_gains(self.dense.output(self.inner[t]))
        experts = self.experts.norm_times_gains(self.experts.output(routed))
        both = [Split(a.low + b.low, a.high + b.high) for a, b in zip(dense, experts, strict=True)]
        return add(self.circuit, zero_stream(self.circuit), both, 12, self.shift)
