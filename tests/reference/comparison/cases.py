"""The stored proofs that both verifiers judge, and what is expected of each."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

from verifier.continued.link import is_continued
from verifier.inputs.header import read_header
from verifier.inputs.reader import Field, Reader
from verifier.inputs.registration import read_registration
from verifier.inputs.sequence import Sequence
from verifier.outcomes import BadRegistration, Rejected

from .verdicts import (
    Outcome,
    Verdict,
    check_compressed,
    check_inputs,
    check_proof,
    command_verdict,
    compressed_verdict,
    example_verdict,
    reference_verdict,
)

GOLDEN = Path(__file__).resolve().parents[2] / "golden"

# Proofs beside their registrations.
IN_SCOPE = ("reference-*/*/*.obk", "features-[23]/proofs/*.obk", "groups-1/proofs/*.obk", "fine-1/whole.obk")
# One valid proof for each way in which a decoder's registration can be out of scope.
OUT_OF_SCOPE = {
    "b880065/proofs/decoder-2.obk": "b880065/home/models/decoder",
    "74861ab/proofs/drawn-1.obk": "74861ab/home/models/drawn",
    "format-3/proofs/sections-2.obk": "format-3/home/models/sections",
    "joint-1/proofs/contract-2.obk": "joint-1/home/models/contract",
    "d021971/proofs/hidden-1.obk": "d021971/home/models/hidden",
}


class Kind(StrEnum):
    HONEST = "honest"
    OUT_OF_SCOPE = "out of scope"
    FORGED = "forged"
    DAMAGED = "damaged"
    CONTINUED = "continued"  # names the verdict that it expects
    PADDED = "broken rule of padding"  # likewise
    # No link of these two kinds is valid, but only the second must be refused for its length.
    LONGEST = "longest text"
    TOO_LONG = "too long a text"
    # Nor is any of these two, but only the second must be refused for the size of its histogram.
    HISTOGRAM_AT_LIMIT = "histogram at a limit"
    HISTOGRAM_BEYOND_LIMIT = "histogram beyond a limit"
    # Only the inputs of these two kinds are checked, and not their proofs.
    STATEMENT = "changed token lists"
    MODEL = "changed features"


@dataclass(frozen=True)
class Case:
    kind: Kind
    name: str
    registration: bytes
    proof: bytes
    has_lists: bool = False
    key: int | None = None  # asks for a compressed proof
    is_sampled: bool = False  # said only of a compressed proof
    checkpoints: tuple[bytes, ...] = ()
    expected: Verdict | None = None

    def verdicts(self, obelysk: Path) -> tuple[Verdict, Verdict]:
        """Returns the verdicts of the reference verifier and of the Rust one."""
        files = self.registration, self.proof
        if (key := self.key) is not None:
            reference = reference_verdict(lambda: check_compressed(*files, key))
            return reference, compressed_verdict(obelysk, *files, key, is_sampled=self.is_sampled)
        if self.kind in (Kind.STATEMENT, Kind.MODEL):
            reference = reference_verdict(lambda: check_inputs(*files, with_circuits=self.kind is Kind.MODEL))
            return reference, example_verdict(obelysk, *files, only_inputs=True)
        # The example takes no checkpoints.
        if self.has_lists and not self.checkpoints:
            binary = example_verdict(obelysk, *files, only_inputs=False)
        else:
            binary = command_verdict(obelysk, *files, self.checkpoints)
        return reference_verdict(lambda: check_proof(*files, self.checkpoints)), binary

    def passes(self, reference: Verdict, binary: Verdict) -> bool:
        match self.kind:
            case Kind.HONEST:
                return reference.confirms(binary) and binary.outcome is Outcome.VALID
            case Kind.OUT_OF_SCOPE:
                return reference.outcome is Outcome.UNSUPPORTED and binary.outcome is Outcome.VALID
            case Kind.FORGED:
                return reference.outcome.by_exit_code is Outcome.REJECTED and binary.outcome is Outcome.REJECTED
            case Kind.DAMAGED:
                # Damage can turn a file into one of another kind, which only the binary can judge.
                agree = reference.outcome.by_exit_code in (binary.outcome, Outcome.UNSUPPORTED)
                return agree and binary.outcome is not Outcome.VALID
            case Kind.CONTINUED:
                assert self.expected is not None
                as_expected = reference.confirms(self.expected) and self.expected.reason in reference.reason
                return as_expected and replace(reference, outcome=reference.outcome.by_exit_code).confirms(binary)
            case Kind.PADDED:
                # Any change also fails a later check, so only the reason shows that a rule is applied.
                assert self.expected is not None
                as_expected = reference.outcome is self.expected.outcome and self.expected.reason in reference.reason
                # The command does not compare a key list with the model before it reads the proof.
                is_bad_list = reference.outcome is Outcome.BAD_KEY_LIST and binary.outcome is Outcome.BAD_REGISTRATION
                return as_expected and (binary.outcome is Outcome.REJECTED or is_bad_list)
            case Kind.LONGEST | Kind.TOO_LONG:
                for_length = {"text is too long" in reference.reason, "this model takes up to" in binary.reason}
                return reference.outcome is binary.outcome is Outcome.REJECTED and for_length == {self.kind is Kind.TOO_LONG}
            case Kind.HISTOGRAM_AT_LIMIT | Kind.HISTOGRAM_BEYOND_LIMIT:
                for_size = {"too few or too many variables" in reference.reason, "malformed proof" in binary.reason}
                is_beyond = self.kind is Kind.HISTOGRAM_BEYOND_LIMIT
                return reference.outcome is binary.outcome is Outcome.REJECTED and for_size == {is_beyond}
            case Kind.STATEMENT | Kind.MODEL:
                return reference.confirms(binary)


@dataclass(frozen=True)
class ParsedHeader:
    registration_fields: list[Field]
    proof_fields: list[Field]
    sequences: list[Sequence]


def parse_header(case: Case) -> ParsedHeader:
    registration = Reader(case.registration, BadRegistration)
    proof = Reader(case.proof, Rejected)
    header = read_header(proof, read_registration(registration))
    return ParsedHeader(registration.fields, proof.fields, header.sequences)


def name_of(proof: Path) -> str:
    return "/".join(proof.parts[-3:]).removeprefix(f"{GOLDEN.name}/")


def read_case(kind: Kind, proof: Path, model_folder: Path) -> Case:
    case = Case(kind, name_of(proof), (model_folder / "registered.obr").read_bytes(), proof.read_bytes())
    if kind is Kind.OUT_OF_SCOPE:
        return case
    if is_continued(case.proof):
        # A forged chain need not parse, so assume that it has lists.
        checkpoints = tuple(path.read_bytes() for path in sorted(proof.parent.glob("*.obc")))
        return replace(case, has_lists=True, checkpoints=checkpoints)
    return replace(case, has_lists=any_has_lists(parse_header(case).sequences))


def any_has_lists(sequences: list[Sequence]) -> bool:
    return any(sequence.has_lists or sequence.masks or sequence.bounded for sequence in sequences)


def proofs_in(folder: Path, pattern: str) -> list[Path]:
    proofs = sorted(folder.glob(pattern))
    if not proofs:
        raise FileNotFoundError(f"no proof matches {folder / pattern}")
    return proofs


def golden_cases() -> Iterator[Case]:
    for proof in proofs_in(GOLDEN, "joint-1/proofs/joint-*.obk"):
        yield read_case(Kind.HONEST, proof, GOLDEN / "joint-1/home/models/joint")
    for pattern in IN_SCOPE:
        for proof in proofs_in(GOLDEN, pattern):
            yield read_case(Kind.HONEST, proof, proof.parent)


def out_of_scope_cases() -> Iterator[Case]:
    for proof, model_folder in OUT_OF_SCOPE.items():
        yield read_case(Kind.OUT_OF_SCOPE, GOLDEN / proof, GOLDEN / model_folder)


def forged_cases(folder: Path) -> Iterator[Case]:
    for proof in proofs_in(folder, "*/*.obk"):
        yield read_case(Kind.HONEST if proof.name.startswith("honest") else Kind.FORGED, proof, proof.parent)
