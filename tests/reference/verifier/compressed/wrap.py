"""Verifies the wrap of a compressed proof, as the contract does."""

from ..gates.circuit import GateCircuit, Shape
from ..gates.proof import read_gate_proof
from ..gates.verify import ColumnClaims, check_gate_proof
from ..inputs.reader import Reader
from ..outcomes import require
from ..primitives.poseidon import POSEIDON252

WRAP_SHAPE: Shape = (9 * 2**16, 2**16, 2**16, 2**18, 5 * 2**15, 3 * 2**19)
WRAP_ROOT = bytes.fromhex("04e3b0cfb60bf8da2da35c2088438d61495331f069959e84264cdab682340bda")


def check_wrap(output: bytes, reader: Reader) -> ColumnClaims:
    circuit = GateCircuit(WRAP_SHAPE, output)
    proof = read_gate_proof(reader, circuit)
    require(reader.remaining == 0, "the wrap has trailing bytes")
    return check_gate_proof(POSEIDON252, circuit, WRAP_ROOT, proof)
