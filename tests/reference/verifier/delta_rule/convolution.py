"""The convolution of one projected block, its SiLU, and the norm of queries and keys."""

from ..constraints.expression import Column, add_up
from ..constraints.items import RHO, Matrix, Select
from ..decoder.norm import normalise
from ..decoder.stream import Limbs
from ..decoder.weights import times
from ..tables import delta_rule as tables
from .gadgets import Chunks, copy, wrap_to_16_bits
from .slots import Slots

TAPS = 4
NORM_BITS = 27  # of 2^8 times a SiLU, so that B_2 is 2^10


def convolve(chunks: Chunks, slots: Slots, weights: Matrix, i: int, inputs: list[Column]) -> list[Column]:
    """`inputs` has projected block i of each token block. Returns that of Q, K or V for each aligned block."""
    circuit = chunks.circuit
    aligned = chunks.aligned
    over = chunks.per_channel
    name = chunks.rule.projected[i]
    scale = chunks.rule.scales[name]

    def tap(distance: int) -> Column:
        every_row = Select(RHO[: chunks.tau], [(r, 8 * i + 2 * distance) for r in range(1 << chunks.tau)])
        return copy(over, times(circuit, every_row, weights))

    def earlier(block: int, distance: int) -> Column:
        if distance == 0 and aligned.in_place:
            return inputs[block]
        # A link's rows are in place, so it never copies the distance 0.
        return copy(over, chunks.pick(inputs, block, aligned.back(distance)) + slots.inherited_inputs(i, block, distance))

    taps = [tap(distance) for distance in range(TAPS)]
    result = []
    for block in aligned.blocks:
        total = add_up(taps[distance] * earlier(block, distance) for distance in range(TAPS))
        y = over.column()
        wrap_to_16_bits(over, total, y, scale.shift)
        if name == "v":
            result.append(over.column())
            over.lookup(tables.silu(scale.fraction), y, result[-1])
        else:
            low, high = over.columns(2)
            over.lookup(tables.silu_bytes(scale.fraction), y, low, high)
            x = Limbs([{1: low, 2: high}], NORM_BITS)
            result += normalise(circuit, x, chunks.rule.epsilons[name], head_variables=chunks.rule.set_log).blocks
    if name != "v":
        slots.tie_tails(i, inputs)
    return result
