"""A delta slice, from the received norm to the input of its output matrix. Lists go by block of rows."""

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Sent
from ..constraints.interval import signed
from ..constraints.items import Matrix
from ..decoder.boundary import Received
from ..decoder.output_gate import gate_output
from ..decoder.weights import LayerWeights, SplitInput, claim_input, project, times
from ..inputs.delta_rule import DeltaRule
from ..inputs.model import Layer
from ..inputs.rows import Rows
from ..primitives.integers import lg
from .aligned import AlignedRows
from .convolution import convolve
from .gadgets import Chunks, copy, wrap_to_16_bits
from .recurrence import Recurrence, pairs, per_head
from .slots import Slots


def mix_tokens(
    circuit: Circuit, rows: Rows, layer: Layer, rule: DeltaRule, weights: LayerWeights, received: list[Received]
) -> dict[int, SplitInput]:
    aligned = AlignedRows(rows)
    chunks = Chunks(circuit, rule, aligned)
    norms = [claim_input(circuit, block.norm) for block in received]
    projected = by_channel_block([project(circuit, norm, weights.blocks["delta qkv"], None) for norm in norms])
    gates = by_channel_block([project_gates(chunks, norm, weights.blocks["delta gates"]) for norm in norms])
    slots = Slots(chunks, rows.slots)

    (taps,) = weights.blocks["delta taps"]
    convolved = [convolve(chunks, slots, taps, i, inputs) for i, inputs in enumerate(projected)]
    n_k = rule.key_sets
    keys = [[pairs(chunks, convolved[i][a], convolved[n_k + i][a]) for i in range(n_k)] for a in aligned.blocks]

    outputs = []
    for i in range(rule.value_sets):
        recurrence = Recurrence(chunks, slots, i)
        v = convolved[recurrence.projected]
        outputs.append(
            [recurrence.add_block(a, keys[a][i % n_k], v[a], gates[i], gates[rule.value_sets + i]) for a in aligned.blocks]
        )
        slots.tie_tails(recurrence.projected, projected[recurrence.projected], recurrence.fractions)
    if not aligned.in_place:
        token_blocks = range(len(received))
        outputs = [[copy(chunks.per_channel, chunks.pick(n, t, aligned.of_token_row)) for t in token_blocks] for n in outputs]
    return {t: gate_output(circuit, layer, weights, norm, [n[t] for n in outputs], signed(16)) for t, norm in enumerate(norms)}


def by_channel_block(by_token_block: list[list[Column]]) -> list[list[Column]]:
    return [list(columns) for columns in zip(*by_token_block, strict=True)]


def project_gates(chunks: Chunks, norm: Sent, matrices: list[Matrix]) -> list[Column]:
    """Returns the decays of each set, and then the strengths. A block of outputs may repeat its set."""
    circuit = chunks.circuit
    rule = chunks.rule
    gates = []
    for i, matrix in enumerate(matrices):
        gates.append(chunks.per_head.column())
        bias = per_head(chunks, (head.bias for head in rule.heads_of(i))) if i < rule.value_sets else 0
        over = circuit.over(chunks.tau + lg(matrix.outputs))
        wrap_to_16_bits(over, times(circuit, norm, matrix) + bias, gates[-1], rule.scales["gates"].shift)
    return gates
