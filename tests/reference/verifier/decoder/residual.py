"""Changes to the residual stream: its shift, and the addition of o or down, with any post-norm."""

from dataclasses import dataclass
from typing import Literal

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Expression, expression
from ..constraints.interval import Interval, exactly, signed, spanning, unsigned
from ..inputs.model import Layer
from ..outcomes import require
from ..primitives.field import P
from ..tables import lookup
from .norm import normalise
from .stream import Limbs, Stream, join
from .weights import LayerWeights, SplitInput, bias, block_biases, gain, times


@dataclass(frozen=True)
class Split:
    """The number low + 2^a high."""

    low: Expression
    high: Expression


def zero_stream(circuit: Circuit) -> Stream:
    return Stream([expression(0)] * circuit.model.stream_blocks.count, exactly(0))


def shift_stream(circuit: Circuit, received: list[Column], shift: int) -> Stream:
    bits = circuit.model.stream_bits
    if shift == 0:
        return Stream(received, signed(bits))
    blocks = []
    for x in received:
        over = circuit.over(x.variables)
        shifted = over.column(unsigned(16)) + 2**16 * over.column(signed(bits - 15 - shift))
        over.rounds_to(x, shifted, shift)
        blocks.append(shifted)
    return Stream(blocks, signed(bits + 1 - shift))


def add(circuit: Circuit, x: Stream, branch: list[Split], a: int, t: int) -> Limbs:
    """Drops a and then t bits from the branch, and adds it to the stream, which wraps around."""
    bits = circuit.model.stream_bits
    over = circuit.over(circuit.tau + circuit.model.stream_blocks.log)
    blocks = []
    for before, addend in zip(x.blocks, branch, strict=True):
        y = dict(enumerate(over.columns(3)))
        wrap, top = over.columns(2)
        over.lookup(lookup.two_bytes(), y[0], y[1])
        over.lookup(lookup.wrap(bits, t), wrap, y[2])
        circuit.declare(lookup.carry(a))
        carry = ((join(y) - before) << t) + wrap - addend.high - (1 << t) // 2
        over.in_range(carry - 2**16 * top, 16)
        over.lookup(lookup.carry(a), addend.low + (1 << (a - 1)) - (carry << a), top)
        blocks.append(y)
    return Limbs(blocks, bits)


class Branch:
    """A projection into the stream. Creating it appends the gains of its post-norm, which all token blocks share."""

    def __init__(self, circuit: Circuit, layer: Layer, weights: LayerWeights, name: Literal["o", "down"]) -> None:
        self.circuit = circuit
        self.projection = layer.o if name == "o" else layer.down
        self.matrices = weights.blocks[name]
        self.post_norm = layer.features.post_norms.get(name)
        self.gains = []
        if self.post_norm:
            for i in range(len(self.matrices)):
                low = gain(circuit, weights.gains[name], 2 * i, unsigned(12))
                high = gain(circuit, weights.gains[name], 2 * i + 1, signed(14))
                self.gains.append(Split(low, high))

    def add_to(self, x: Stream, inputs: SplitInput) -> Limbs:
        if self.post_norm is None:
            return self._add_projection(x, inputs)
        return self.add_norm_to(x, self.output(inputs))

    def output(self, inputs: SplitInput) -> Limbs:
        """Returns the projection alone, which a post-norm reads."""
        return self._add_projection(zero_stream(self.circuit), inputs)

    def add_norm_to(self, x: Stream, output: Limbs) -> Limbs:
        assert self.post_norm
        return add(self.circuit, x, self.norm_times_gains(output), 12, self.post_norm.shift)

    def norm_times_gains(self, output: Limbs) -> list[Split]:
        assert self.post_norm
        norm = normalise(self.circuit, output, self.post_norm.epsilon, keep_fraction=self.post_norm.keeps_fraction)
        branch = []
        for i, gains in enumerate(self.gains):
            low = gains.low * norm.blocks[i]
            if self.post_norm.keeps_fraction:
                low += gains.high * (norm.fractions[i] - 2**11)
            branch.append(Split(low, gains.high * norm.blocks[i]))
        return branch

    def _add_projection(self, x: Stream, inputs: SplitInput) -> Limbs:
        branch = []
        for i, matrix in enumerate(self.matrices):
            biases = bias(self.circuit, self.projection.biases, i, matrix.outputs)
            self._check_wraparound(x.interval, spanning(block_biases(self.projection.biases, i, matrix.outputs)))
            high = times(self.circuit, inputs.high, matrix) + biases
            low = times(self.circuit, inputs.low, matrix)
            branch.append(Split(low, high))
        return add(self.circuit, x, branch, self.projection.limb_bits, self.projection.shift)

    def _check_wraparound(self, x: Interval, biases: Interval) -> None:
        bits = self.circuit.model.stream_bits
        t = self.projection.shift
        wrap = Interval(-(2**30), 2**30 - (1 << (bits + t)) + (1 << t) - 1)
        largest = 2**30 - (1 << (bits + t + 1))
        carry = ((signed(bits) - x) << t) + wrap - Interval(-largest, largest) - biases - exactly((1 << t) // 2)
        top = signed(15 - self.projection.limb_bits)
        require((carry - (top << 16) - unsigned(16)).magnitude < P, "an addition to the stream can wrap around (W2)")
