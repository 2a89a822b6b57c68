"""Multiplication by registered matrices."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Expression, Public, Sent, Total
from ..constraints.interval import Interval
from ..constraints.items import KAPPA, RHO, Equal, Matrix, Select
from ..inputs.model import Blocks, Layer, odd_blocks
from ..primitives.integers import Array, lg
from ..tables import lookup


@dataclass(frozen=True)
class LayerWeights:
    """`gains` goes by the name of the projection that they belong to."""

    blocks: dict[str, list[Matrix]]
    gains: dict[str, Matrix]


@dataclass(frozen=True)
class Routed:
    """The input of routed products, which add up to one sum. Each pair has the claims on a route and on its channels."""

    same_token: Equal
    pairs: list[tuple[Sent, Sent]]


@dataclass(frozen=True)
class SplitInput:
    """The two limbs of the input of o or down."""

    low: Sent | Routed
    high: Sent | Routed


def layer_weights(circuit: Circuit, layer: Layer) -> LayerWeights:
    model = circuit.model
    features = layer.features
    experts = features.experts
    latents = features.latents
    inner_blocks = odd_blocks(model.inner_width_of(layer))

    def stacked(inputs: int) -> int:
        return experts.count << lg(inputs) if experts else inputs

    blocks: dict[str, list[Matrix]] = {}
    if features.has_attention:
        for name, outputs in (("q", model.q_blocks), ("k", model.k_blocks), ("v", model.v_blocks)):
            blocks[name] = circuit.matrix_blocks(latents.width if latents else model.width, outputs)
        blocks["o"] = circuit.matrix_blocks(model.heads * model.head_width, model.stream_blocks)
    if features.has_feed_forward:
        for name in ("gate", "up") if layer.gated_shift else ("gate",):
            blocks[name] = circuit.matrix_blocks(stacked(model.width), inner_blocks)
        blocks["down"] = circuit.matrix_blocks(stacked(model.inner_width_of(layer)), model.stream_blocks)
    gains = {
        name: circuit.matrix(model.padded_inputs(2 * len(blocks[name])), blocks[name][0].outputs)
        for name in (*features.qk_norms, *features.post_norms)
    }
    if experts:
        blocks["router"] = [circuit.matrix(model.width, 1 << max(experts.log, model.tile_outputs_log))]
        for name in ("gate offsets", "up offsets") if experts.has_offsets else ():
            blocks[name] = circuit.matrix_blocks(1 << max(experts.log, model.tile_inputs_log), inner_blocks)
    if latents:
        blocks["latent"] = circuit.matrix_blocks(model.width, Blocks(latents.width >> latents.block_log, latents.block_log))
    if dense := features.dense_block:
        for name in ("dense gate", "dense up"):
            blocks[name] = circuit.matrix_blocks(model.width, odd_blocks(dense.width))
        blocks["dense down"] = circuit.matrix_blocks(dense.width, model.stream_blocks)
        for name in dense.epsilons:
            gains[name] = circuit.matrix(model.padded_inputs(2 * model.stream_blocks.count), 1 << model.stream_blocks.log)
    return LayerWeights(blocks, gains)


def claim_input(circuit: Circuit, blocks: list[Column]) -> Sent:
    return circuit.claim(blocks, RHO[: circuit.tau] + KAPPA)


def times(circuit: Circuit, inputs: Sent | Select | Routed, matrix: Matrix) -> Sent | Total:
    if isinstance(inputs, Routed):
        variables = lg(matrix.inputs) + circuit.tau
        return Total(circuit.product(variables, inputs.same_token, *pair, matrix.claim) for pair in inputs.pairs)
    return dense_product(circuit, inputs, matrix)


def dense_product(circuit: Circuit, inputs: Sent | Select, matrix: Matrix) -> Sent:
    return circuit.product(lg(matrix.inputs), inputs, matrix.claim)


def block_biases(biases: Array, block: int, outputs: int) -> Array:
    """Returns a block's biases. Missing ones are 0."""
    present = biases[block * outputs : (block + 1) * outputs]
    return np.pad(present, (0, outputs - len(present)))


def bias(circuit: Circuit, biases: Array | None, block: int, outputs: int) -> Public | int:
    """Returns a block's biases over (token, output). Without biases there is no vector, which matters to shortening."""
    if biases is None or len(biases) == 0:
        return 0
    return Public(block_biases(biases, block, outputs), circuit.tau, lg(outputs))


def project(circuit: Circuit, norm: Sent, matrices: list[Matrix], biases: Array | None, *, bounded: bool = True) -> list[Column]:
    addends = [bias(circuit, biases, i, matrix.outputs) for i, matrix in enumerate(matrices)]
    return project_with_addends(circuit, norm, matrices, addends, bounded=bounded)


def project_with_addends(
    circuit: Circuit, inputs: Sent | Routed, matrices: list[Matrix], addends: Sequence[Expression | int], *, bounded: bool = True
) -> list[Column]:
    result = []
    for matrix, addend in zip(matrices, addends, strict=True):
        over = circuit.over(circuit.tau + lg(matrix.outputs))
        y = over.column()
        if bounded:
            over.lookup(lookup.signed(), y)
        over.rounds_to(times(circuit, inputs, matrix) + addend, y, 15)
        result.append(y)
    return result


def gain(circuit: Circuit, gains: Matrix, index: int, interval: Interval) -> Column:
    """Copies one input of a matrix into a column, which unlike a sum can be bounded and multiplied."""
    over = circuit.over(circuit.tau + lg(gains.outputs))
    column = over.column(interval)
    every_row = Select(RHO[: circuit.tau], [(row, index) for row in range(1 << circuit.tau)])
    over.zero(column - times(circuit, every_row, gains))
    circuit.segment.gains.append(column)
    return column
