"""The entry point for compressed proofs: the model id, the gate proof, the key, and any wrap or wiring."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from ..gates.verify import check_gate_proof
from ..inputs.reader import Reader
from ..inputs.registration import model_id_of, read_registration
from ..inputs.sequence import Sampling
from ..outcomes import BadRegistration, Rejected, Unsupported, require
from ..padded.compressed import choices_of
from ..padded.key_list import KeyList
from ..primitives.blake2s import BLAKE2S
from ..wiring.verify import StepFiles, check_committed_wiring, check_tree
from .file import read_compressed
from .key import key_of
from .wrap import check_wrap


@dataclass(frozen=True)
class WrapFiles:
    proof: bytes
    columns: bytes | None = None


@dataclass(frozen=True)
class ValidCompressed:
    """What was proved, if the key is the statement's true one. The caller must still compare it with its own statement."""

    model_id: bytes
    ids: list[int]
    sequences: list[tuple[int, int]]  # the lengths of each prompt and completion
    sampling: list[Sampling | None]
    output: list[int]
    choices: dict[int, list[int]]  # by the position in the answer; they can dictate it
    key: str
    digest: bytes


def verify_compressed(
    registration_file: bytes,
    proof_file: bytes,
    trusted: int | KeyList,
    wrap: WrapFiles | None = None,
    steps: Iterable[StepFiles] | None = None,
) -> ValidCompressed:
    """Raises `BadRegistration`, `Unsupported` or `Rejected` unless the proof is valid under the key, and any other files pass."""
    # Unless the proof is padded, only the model id is needed, which is the hash of the file for every kind of model.
    model = None
    with suppress(Unsupported):
        model = read_registration(Reader(registration_file, BadRegistration)).model
    proof = read_compressed(Reader(proof_file, Rejected))
    statement = proof.statement
    require(statement.model_id == model_id_of(registration_file), "the proof is for another model")
    choices = choices_of(model, statement)
    check_gate_proof(BLAKE2S, proof.circuit, proof.root, proof.gate_proof)
    # Anyone can get this far with a circuit of their own. Only the key says which computation was proved.
    trusted_key = trusted.key_for(statement) if isinstance(trusted, KeyList) else trusted
    require(key_of(proof.root, statement.context) == trusted_key, "the proof has another key")
    if wrap is not None:
        claims = check_wrap(proof.wrap_output(), Reader(wrap.proof, Rejected))
        if wrap.columns is not None:
            check_committed_wiring(claims, wrap.columns)
    if steps is not None:
        last = check_tree(steps)
        require((last.circuit.shape, last.root) == (proof.circuit.shape, proof.root), "the steps are those of another key")
    return ValidCompressed(
        statement.model_id,
        statement.ids,
        sequences=[(len(sequence.prompt), len(sequence.completion)) for sequence in statement.sequences],
        sampling=[sequence.sampling for sequence in statement.sequences],
        output=statement.output,
        choices=choices,
        key=hex(trusted_key),
        digest=proof.wrap_output(),
    )
