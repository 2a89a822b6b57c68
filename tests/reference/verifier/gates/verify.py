"""Checks a gate proof: the bus, the final sumcheck, and one opening of both stacks."""

from dataclasses import dataclass

from ..primitives.field import Felts, dot
from ..primitives.integers import Array, lg, u32
from ..primitives.suite import Suite
from ..primitives.transcript import Transcript
from ..protocol.batch import Batch
from ..protocol.bindings import Bindings
from ..protocol.final_sumcheck import check_final_sumcheck
from ..protocol.lookups import check_lookup_tree
from ..protocol.opening import check_opening
from ..protocol.oracle_claims import claim_stack
from ..protocol.queries import open_separate_tree
from .circuit import GateCircuit
from .proof import GateProof

GATES_VERSION = 1
BUS_GRINDING_BITS = 16


@dataclass(frozen=True)
class ColumnClaims:
    """What a valid proof shows about its committed columns: each has its value at a prefix of the point."""

    circuit: GateCircuit
    point: Felts
    values: Felts


def check_gate_proof(suite: Suite, circuit: GateCircuit, fixed_root: bytes, proof: GateProof) -> ColumnClaims:
    """The caller must still know that `fixed_root` belongs to the computation that it expects."""
    transcript = Transcript.start("obelysk gates", stretched=False, suite=suite)
    transcript.absorb_u64("version", GATES_VERSION)
    transcript.absorb_words("shape", u32(*circuit.shape))
    transcript.absorb_digest("fixed", fixed_root)
    transcript.absorb_words("output", circuit.output)
    transcript.absorb_digest("witness", proof.witness_root)
    transcript.grind(BUS_GRINDING_BITS, proof.nonce)
    r = check_columns(transcript, circuit, proof)
    open_stacks(transcript, circuit, fixed_root, proof, r)
    return ColumnClaims(circuit, r, proof.final.column_values)


def check_columns(transcript: Transcript, circuit: GateCircuit, proof: GateProof) -> Felts:
    """Runs the steps of a span, whose boundaries and products are empty but still enter the transcript. Returns r."""
    transcript.absorb_felts("boundary.in", ())
    transcript.absorb_felts("boundary.out", ())
    leaves = check_lookup_tree(transcript, proof.tree)
    transcript.draw_point("rho.extend", 0)

    transcript.absorb_felts("product.accumulators", ())
    transcript.draw("product.lambda")
    transcript.absorb_felts("product.claims", ())
    transcript.absorb_felts("product.weights", ())

    batch = Batch(circuit, Bindings(lists={}, points={"rho": leaves.point}), leaves, transcript.draw("final.lambda"))
    return check_final_sumcheck(transcript, circuit.columns, proof.final, batch, circuit.parameters)


def open_stacks(transcript: Transcript, circuit: GateCircuit, fixed_root: bytes, proof: GateProof, r: Felts) -> None:
    parameters = circuit.parameters
    roots = (proof.witness_root, fixed_root)
    stacks = (circuit.witness, circuit.fixed)
    values = (proof.final.column_values[: circuit.witness_columns], proof.final.column_values[circuit.witness_columns :])

    transcript.absorb_words("opening", parameters.encode(len(stacks)))
    claims = []
    for root, stack, column_values in zip(roots, stacks, values, strict=True):
        rows = circuit.rows_of(stack)
        point = r[: parameters.row_log + lg(rows)]
        claims.append(claim_stack(transcript, root, rows, parameters.row_log, point, dot(stack.places(point), column_values)))

    def open_trees(positions: list[int], depth: int) -> list[Array]:
        trees = zip(proof.opening.oracles, roots, stacks, strict=True)
        return [
            open_separate_tree(transcript.suite, oracle, root, circuit.rows_of(stack), positions, depth)
            for oracle, root, stack in trees
        ]

    check_opening(transcript, parameters, proof.opening, claims, open_trees)
