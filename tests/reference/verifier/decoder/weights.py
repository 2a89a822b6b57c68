"""Multiplication by registered matrices."""

from dataclasses import dataclass

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Public, Sent
from ..constraints.interval import Interval
from ..constraints.items import KAPPA, RHO, Matrix, Select
from ..inputs.model import Blocks, Layer, odd_blocks
from ..primitives.integers import Array, lg
from ..tables import lookup


@dataclass(frozen=True)
class LayerWeights:
    """Both maps go by the name of a projection."""

    blocks: dict[str, list[Matrix]]
    gains: dict[str, Matrix]


@dataclass(frozen=True)
class SplitInput:
    """Claims on the two limbs of the input of o or down."""

    low: Sent
    high: Sent


def layer_weights(circuit: Circuit, layer: Layer) -> LayerWeights:
    model = circuit.model
    features = layer.features
    shapes: dict[str, tuple[int, Blocks]] = {}
    if features.has_attention:
        shapes["q"] = model.width, model.q_blocks
        shapes["k"] = model.width, model.k_blocks
        shapes["v"] = model.width, model.v_blocks
        shapes["o"] = model.heads * model.head_width, model.stream_blocks
    if features.has_feed_forward:
        shapes["gate"] = model.width, odd_blocks(model.inner_width_of(layer))
        if layer.gated_shift:
            shapes["up"] = shapes["gate"]
        shapes["down"] = model.inner_width_of(layer), model.stream_blocks
    blocks = {name: circuit.matrix_blocks(inputs, outputs) for name, (inputs, outputs) in shapes.items()}
    gains = {
        name: circuit.matrix(model.padded_inputs(2 * len(blocks[name])), blocks[name][0].outputs)
        for name in (*features.qk_norms, *features.post_norms)
    }
    return LayerWeights(blocks, gains)


def claim_input(circuit: Circuit, blocks: list[Column]) -> Sent:
    return circuit.claim(blocks, RHO[: circuit.tau] + KAPPA)


def times(circuit: Circuit, inputs: Sent | Select, matrix: Matrix) -> Sent:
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
    result = []
    for i, matrix in enumerate(matrices):
        over = circuit.over(circuit.tau + lg(matrix.outputs))
        y = over.column()
        if bounded:
            over.lookup(lookup.signed(), y)
        over.rounds_to(times(circuit, norm, matrix) + bias(circuit, biases, i, matrix.outputs), y, 15)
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
