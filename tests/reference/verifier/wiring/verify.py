"""The entry point for wiring: the columns of one proof, and those of all steps of a tree."""

import struct
from collections.abc import Iterable
from dataclasses import dataclass

from ..gates.circuit import GateCircuit
from ..gates.proof import GateProof, read_gate_proof
from ..gates.rows import FROZEN_GATES, GATES
from ..gates.verify import ColumnClaims, check_gate_proof
from ..inputs.reader import Reader
from ..outcomes import Rejected, require
from ..primitives.blake2s import BLAKE2S
from .byte_table import check_byte_table
from .columns import FixedColumns, check_committed, read_columns
from .constants import Constants
from .ports import wired_blocks
from .wires import check_wires

MAX_LEAVES = 2**30


def check_wiring(circuit: GateCircuit, columns: FixedColumns) -> Constants:
    """The caller must still show that a key commits to these columns."""
    blocks = wired_blocks(circuit, columns)
    constants = Constants(blocks, check_wires(blocks))
    constants.check_scales()
    check_byte_table(circuit, columns)
    return constants


def check_committed_wiring(claims: ColumnClaims, file: bytes) -> Constants:
    columns = read_columns(claims.circuit, file)
    check_committed(columns, claims)
    return check_wiring(claims.circuit, columns)


@dataclass(frozen=True)
class StepFiles:
    step: bytes
    columns: bytes


@dataclass(frozen=True)
class Step:
    circuit: GateCircuit
    root: bytes
    proof: GateProof


def read_step(reader: Reader) -> Step:
    gates = reader.count("gates")
    require(gates in (len(FROZEN_GATES), len(GATES)), "a shape has six or eight numbers")
    shape = tuple(reader.u32("rows of a gate") for _ in range(gates))
    require(all(rows % 16 == 0 and rows.bit_count() <= 3 for rows in shape) and any(shape), "the shape is malformed")
    root = reader.take("fixed root", 32)
    circuit = GateCircuit(shape, reader.take("output", 32))
    require(sum(1 << variables for variables in circuit.leaf_variables) <= MAX_LEAVES, "the bus has too many leaves")
    proof = read_gate_proof(reader, circuit)
    require(reader.remaining == 0, "a step has trailing bytes")
    return Step(circuit, root, proof)


def check_tree(steps: Iterable[StepFiles]) -> Step:
    """Checks the wiring of steps that come before their parents, and returns the last one.

    The caller must still compare its shape and root with those of a key.
    """
    orphans: list[Step] = []
    for files in steps:
        step = read_step(Reader(files.step, Rejected))
        claims = check_gate_proof(BLAKE2S, step.circuit, step.root, step.proof)
        words = check_committed_wiring(claims, files.columns).words()
        orphans = [child for child in orphans if not words.issuperset(struct.unpack("<8I", child.root))] + [step]
    require(len(orphans) > 0, "the tree has no steps")
    require(len(orphans) == 1, "no later step has a step's root as a constant")
    return orphans[0]
