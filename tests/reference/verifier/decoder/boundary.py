"""Ties the stream and its norm to the neighbouring segments."""

from dataclasses import dataclass

from ..constraints.circuit import Circuit
from ..constraints.expression import Column
from ..constraints.items import Z_OUT, Evaluation
from ..inputs.rows import Rows
from .norm import normalise
from .stream import Limbs


@dataclass(frozen=True)
class Received:
    stream: list[Column]
    norm: list[Column]


def receive(circuit: Circuit, rows: Rows) -> list[Received]:
    """Copies every token block. The copies need no bounds, because they equal columns that have them."""
    channels = circuit.model.stream_blocks
    over = circuit.over(rows.tau + channels.log)
    received = []
    for t in range(len(rows.blocks)):
        copy = Received(over.columns(channels.count), over.columns(channels.count))
        circuit.relate_input(2 * t, copy.stream)
        circuit.relate_input(2 * t + 1, copy.norm)
        received.append(copy)
    return received


def send(circuit: Circuit, t: int, x: Limbs, epsilon: int, shared_norm: list[Column] | None = None) -> None:
    circuit.relate_output(2 * t, [Evaluation(x.limb(j), Z_OUT, 1 << (8 * j)) for j in range(3)])
    norm = shared_norm or normalise(circuit, x, epsilon).blocks
    circuit.relate_output(2 * t + 1, [Evaluation(norm, Z_OUT)])


def send_unchanged(circuit: Circuit, t: int, received: Received) -> None:
    circuit.relate_output(2 * t, [Evaluation(received.stream, Z_OUT)])
    circuit.relate_output(2 * t + 1, [Evaluation(received.norm, Z_OUT)])
