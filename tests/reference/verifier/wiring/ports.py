"""Reads from the fixed columns which wire each port has, and whether it reads or writes."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ..gates.block import Block, Port
from ..gates.circuit import GateCircuit
from ..gates.rows import Gate
from ..primitives.integers import Array
from .columns import FixedColumns

OUTPUT_ADDRESSES = slice(2, 10)
PADDING_ADDRESS = 22
FIRST_WIRE = 23

Mask = NDArray[np.bool_]


@dataclass(frozen=True)
class WiredPort:
    """One port, in every row of a block. A row that neither reads nor writes there is padding."""

    addresses: Array
    numerators: Array
    reads: Mask
    writes: Mask
    is_word: bool


@dataclass(frozen=True)
class WiredBlock:
    gate: Gate
    ports: list[WiredPort]
    coefficients: Array | None


def wired_blocks(circuit: GateCircuit, columns: FixedColumns) -> list[WiredBlock]:
    return [wired_block(gate, block, columns) for gate, block in circuit.blocks]


def wired_block(gate: Gate, block: Block, columns: FixedColumns) -> WiredBlock:
    ports = [wired_port(port, columns, is_word=i in gate.word_ports) for i, port in enumerate(block.ports)]
    return WiredBlock(gate, ports, columns[block.coefficient] if block.coefficient else None)


def wired_port(port: Port, columns: FixedColumns, *, is_word: bool) -> WiredPort:
    first = columns[port.address]
    numerators = columns[port.numerator] if port.numerator else np.broadcast_to(np.int64(1), first.shape)
    reads = numerators == 1
    writes = ~reads & (first != PADDING_ADDRESS)
    return WiredPort(first + port.offset if port.offset else first, numerators, reads, writes, is_word)
