"""What a descriptor says about a model, and how its channels form blocks. Comments give the specification's symbols."""

from dataclasses import dataclass

from ..primitives.integers import Array, ceil_div, lg
from .features import Features


@dataclass(frozen=True)
class Blocks:
    """An axis of `count` blocks of 2^log channels."""

    count: int
    log: int


def odd_blocks(channels: int) -> Blocks:
    log = lg(channels & -channels)
    return Blocks(channels >> log, log)


@dataclass(frozen=True)
class StreamProjection:
    """The numbers of o or down."""

    limb_bits: int  # a
    shift: int  # t
    biases: Array


@dataclass(frozen=True)
class Layer:
    attention_epsilon: int
    q_biases: Array
    k_biases: Array
    score_shift: int  # g
    window: int
    o: StreamProjection
    feed_forward_epsilon: int
    gate_biases: Array
    activation: Array
    gated_shift: int  # s, or 0 if the layer is ungated
    down: StreamProjection
    features: Features


@dataclass(frozen=True)
class Model:
    one_witness: bool
    vocabulary: int  # V
    positions: int
    width: int  # d
    heads: int  # H
    key_heads: int  # K
    head_width: int  # D
    inner_width: int  # F
    tile_inputs_log: int  # t_in
    tile_outputs_log: int  # t_out
    row_log: int  # h
    inverse_rate_log: int  # b
    stream_bits: int  # R
    learned_positions: bool
    frequencies: tuple[int, ...]
    layers: list[Layer]
    head_epsilon: int
    head_biases: Array
    logit_fraction_bits: int | None  # f, if the model can sample

    @property
    def suppressed(self) -> list[int]:  # S
        return list(self.layers[-1].features.suppressed) if self.layers else []

    @property
    def tile_log(self) -> int:
        return self.tile_inputs_log + self.tile_outputs_log

    @property
    def slots_per_row(self) -> int:
        return 1 << (self.row_log - self.tile_log)

    @property
    def word_log(self) -> int:  # N
        return self.row_log + self.inverse_rate_log

    @property
    def stream_blocks(self) -> Blocks:  # n_d, l_d
        return odd_blocks(self.width)

    @property
    def key_sets(self) -> Blocks:  # n_K, eta
        return odd_blocks(self.key_heads)

    @property
    def query_sets(self) -> Blocks:  # n_H, eta
        return Blocks(self.heads >> self.key_sets.log, self.key_sets.log)

    @property
    def value_parts(self) -> Blocks:  # P_v, pi_v
        return odd_blocks(self.head_width)

    @property
    def key_parts(self) -> Blocks:  # P, pi
        parts = self.value_parts
        return Blocks(2 * parts.count, parts.log - 1) if self.frequencies else parts

    @property
    def q_blocks(self) -> Blocks:
        return attention_blocks(self.query_sets, self.key_parts)

    @property
    def k_blocks(self) -> Blocks:
        return attention_blocks(self.key_sets, self.key_parts)

    @property
    def v_blocks(self) -> Blocks:
        return attention_blocks(self.key_sets, self.value_parts)

    @property
    def logit_blocks(self) -> Blocks:  # n_V, l_V
        log = max(lg(self.vocabulary) - 4, self.tile_outputs_log)
        return Blocks(ceil_div(self.vocabulary, 1 << log), log)

    @property
    def logits(self) -> int:  # V'
        return self.logit_blocks.count << self.logit_blocks.log

    def padded_inputs(self, inputs: int) -> int:
        return ceil_div(inputs, 1 << self.tile_inputs_log) << self.tile_inputs_log

    def inner_width_of(self, layer: Layer) -> int:
        return self.inner_width if layer.features.slice_width is None else layer.features.slice_width

    def frequencies_of(self, layer: Layer) -> tuple[int, ...]:
        return self.frequencies if layer.features.frequencies is None else layer.features.frequencies

    def epsilon_before(self, layer: int) -> int:
        """Returns the epsilon of the norm that this layer receives. The head follows the last layer."""
        return self.layers[layer].attention_epsilon if layer < len(self.layers) else self.head_epsilon


def attention_blocks(sets: Blocks, parts: Blocks) -> Blocks:
    return Blocks(sets.count * parts.count, sets.log + parts.log)
