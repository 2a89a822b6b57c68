"""Parses a compressed proof, and computes the context and the claim of its statement."""

from dataclasses import dataclass

from ..gates.circuit import GateCircuit, Shape
from ..gates.proof import GateProof, read_gate_proof
from ..inputs.header import read_sequences
from ..inputs.reader import Reader
from ..inputs.sequence import Sequence
from ..outcomes import Unsupported, require
from ..primitives.blake2s import domain_hash
from ..primitives.integers import u32
from ..primitives.transcript import BLAKE2S_SUITE

MAGIC = b"OBKC"
FORMAT = 1
MAX_FILE_BYTES = 2**20
POSEIDON_SUITE = 2
CLAIM_DOMAIN = 32
WRAP_OUTPUT_DOMAIN = 33
STANDARD_SHAPE: Shape = (5 * 2**18, 2**17, 2**17, 5 * 2**17, 5 * 2**16, 3 * 2**20)


@dataclass(frozen=True)
class Statement:
    derivation: int
    model_id: bytes
    ids: list[int]
    sequences: list[Sequence]  # none for an encoder
    output: list[int]
    context: bytes

    def output_bytes(self) -> bytes:
        return b"".join(value.to_bytes(8, "little", signed=True) for value in self.output)

    def claim(self) -> bytes:
        lengths = u32(len(self.context) // 4, len(self.ids), len(self.output))
        return domain_hash(CLAIM_DOMAIN, lengths + self.context + u32(*self.ids) + self.output_bytes())


@dataclass(frozen=True)
class CompressedProof:
    root: bytes
    statement: Statement
    circuit: GateCircuit
    gate_proof: GateProof

    def wrap_output(self) -> bytes:
        return domain_hash(WRAP_OUTPUT_DOMAIN, self.root + self.circuit.output)


def is_compressed(file: bytes) -> bool:
    return file.startswith(MAGIC)


def read_compressed(reader: Reader) -> CompressedProof:
    require(reader.remaining <= MAX_FILE_BYTES, "the file is too long")
    require(reader.take("magic of a compressed proof", 4) == MAGIC, "the proof is not compressed, so no key applies to it")
    reader.expect("format of a compressed proof", u32(FORMAT))
    derivation = reader.u32("derivation")
    root = reader.take("fixed root", 32)
    statement = read_statement(reader, derivation)
    circuit = GateCircuit(STANDARD_SHAPE, statement.claim())
    gate_proof = read_gate_proof(reader, circuit)
    require(reader.remaining == 0, "the proof has trailing bytes")
    return CompressedProof(root, statement, circuit, gate_proof)


def read_statement(reader: Reader, derivation: int) -> Statement:
    """Reads the original proof's header. Its checks against the model are left to the circuit that the key names."""
    reader.expect("magic", b"OBKP")
    version = reader.u32("format")
    require(version in (2, 3, 4), "the header's format is unknown")
    suite = reader.u8("suite")
    if suite == POSEIDON_SUITE:
        raise Unsupported("Poseidon252")
    require(suite == BLAKE2S_SUITE, "the header's suite is unknown")
    mode = reader.u8("mode", 2)
    model_id = reader.take("model id", 32)
    ids = [reader.u32("token id") for _ in range(reader.count("token ids", 17_408))]
    count = reader.count("sequences", 1024)
    start = reader.offset
    sequences = read_sequences(reader, count, ids) if count else []
    context = u32(derivation, version, suite, mode) + model_id + reader.data[start : reader.offset]
    output = reader.array("output values", "<i8", reader.count("output values", 2**19)).tolist()
    reader.expect("number of value roots", u32(0))
    reader.expect("seed nonce", bytes(8))
    reader.expect("number of boundary values", u32(0))
    return Statement(derivation, model_id, ids, sequences, output, context)
