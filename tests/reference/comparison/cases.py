"""The stored proofs that both verifiers judge, and what is expected of each."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from .verdicts import Outcome, Verdict

GOLDEN = Path(__file__).resolve().parents[2] / "golden"

# One valid proof for each way in which a decoder's registration can be out of scope.
OUT_OF_SCOPE = {
    "b880065/proofs/decoder-2.obk": "b880065/home/models/decoder",
    "74861ab/proofs/drawn-1.obk": "74861ab/home/models/drawn",
    "format-3/proofs/sections-2.obk": "format-3/home/models/sections",
    "joint-1/proofs/contract-2.obk": "joint-1/home/models/contract",
    "groups-1/proofs/features-2.obk": "groups-1/proofs",
    "d021971/proofs/hidden-1.obk": "d021971/home/models/hidden",
}


class Kind(StrEnum):
    HONEST = "honest"
    OUT_OF_SCOPE = "out of scope"
    FORGED = "forged"
    DAMAGED = "damaged"


@dataclass(frozen=True)
class Case:
    kind: Kind
    name: str
    registration: bytes
    proof: bytes

    def passes(self, reference: Verdict, binary: Verdict) -> bool:
        match self.kind:
            case Kind.HONEST:
                return reference == binary and binary.outcome is Outcome.VALID
            case Kind.OUT_OF_SCOPE:
                return reference.outcome is Outcome.UNSUPPORTED and binary.outcome is Outcome.VALID
            case Kind.FORGED:
                return reference == binary and binary.outcome is Outcome.REJECTED
            case Kind.DAMAGED:
                # Damage can turn a file into one of another kind, which only the binary can judge.
                return reference.outcome in (binary.outcome, Outcome.UNSUPPORTED) and binary.outcome is not Outcome.VALID


def read_case(kind: Kind, proof: Path, model_folder: Path) -> Case:
    return Case(kind, "/".join(proof.parts[-3:]), (model_folder / "registered.obr").read_bytes(), proof.read_bytes())


def proofs_in(folder: Path, pattern: str) -> list[Path]:
    proofs = sorted(folder.glob(pattern))
    if not proofs:
        raise FileNotFoundError(f"no proof matches {folder / pattern}")
    return proofs


def golden_cases() -> Iterator[Case]:
    for proof in proofs_in(GOLDEN, "joint-1/proofs/joint-*.obk"):
        yield read_case(Kind.HONEST, proof, GOLDEN / "joint-1/home/models/joint")
    for proof in proofs_in(GOLDEN, "reference-*/*/*.obk"):
        yield read_case(Kind.HONEST, proof, proof.parent)


def out_of_scope_cases() -> Iterator[Case]:
    for proof, model_folder in OUT_OF_SCOPE.items():
        yield read_case(Kind.OUT_OF_SCOPE, GOLDEN / proof, GOLDEN / model_folder)


def forged_cases(folder: Path) -> Iterator[Case]:
    for proof in proofs_in(folder, "*/*.obk"):
        yield read_case(Kind.HONEST if proof.name.startswith("honest") else Kind.FORGED, proof, proof.parent)
