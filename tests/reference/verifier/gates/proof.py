"""Parses a gate proof."""

from dataclasses import dataclass

from ..constraints.layout import Stack
from ..inputs.reader import Reader
from ..primitives.integers import lg
from ..protocol.proof import FinalMessages, Opening, read_final_messages, read_opening
from ..protocol.tree import TreeLayer, read_tree
from .circuit import GateCircuit


@dataclass(frozen=True)
class GateProof:
    witness_root: bytes
    nonce: int
    tree: list[TreeLayer]
    final: FinalMessages
    opening: Opening


def read_gate_proof(reader: Reader, circuit: GateCircuit) -> GateProof:
    depth = lg(Stack(circuit.leaf_variables).size)
    # The point r is long enough for one stack of all columns.
    rows = circuit.rows_of(Stack([column.variables for column in circuit.columns]))
    return GateProof(
        witness_root=reader.take("witness root", 32),
        nonce=reader.u64("nonce of the bus"),
        tree=read_tree(reader, "tree", depth, felts_per_round=3),
        final=read_final_messages(reader, circuit.columns, rows),
        opening=read_opening(reader, circuit.parameters.row_log, ["witness", "fixed"]),
    )
