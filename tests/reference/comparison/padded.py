"""Padded proofs: a base proof and a compressed one, with each rule of their statements and of their key list broken."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from verifier.compressed.file import read_compressed
from verifier.inputs.reader import Field, Reader
from verifier.inputs.registration import read_registration
from verifier.outcomes import BadKeyList, BadRegistration, Rejected
from verifier.padded.key_list import KeyList, read_key_list
from verifier.primitives.integers import u32

from .cases import GOLDEN, Case, Kind, parse_header
from .compressed import MODELS
from .damage import overwrite
from .verdicts import ALLOW, Outcome, Verdict, check_compressed, check_proof, reference_verdict, run

FOLDER = GOLDEN / "reference-4"
# The command takes choices only with the model's tokenizer.
MODEL = GOLDEN / MODELS["grouped"]
VOCABULARY = 262
# The bytes of a key list before its first class, and those of each class.
LIST_HEADER_BYTES = 56
CLASS_BYTES = 40


@dataclass(frozen=True)
class PaddedCase(Case):
    key_list: bytes | None = None  # asks for a compressed proof

    def read_key_list(self) -> KeyList:
        assert self.key_list is not None
        return read_key_list(Reader(self.key_list, BadKeyList), read_registration(Reader(self.registration, BadRegistration)))

    def verdicts(self, obelysk: Path) -> tuple[Verdict, Verdict]:
        files = self.registration, self.proof
        arguments = ["verify", "proof.obk", "--model", str(MODEL), ALLOW, "--json", "--home", "home"]
        arguments += ["--choices-file", str(FOLDER / "choices.jsonl")]
        keys = ("model_id", "digest", "ids", "sequences")
        if self.key_list is None:
            return reference_verdict(lambda: check_proof(*files, ())), run(obelysk, arguments, *files, (*keys, "security_bits"))
        reference = reference_verdict(lambda: check_compressed(*files, self.read_key_list()))
        arguments += ["--key-list", "list.obl"]
        if reference.outcome is Outcome.VALID:
            # The command then requires that this is the list's model key.
            arguments += ["--key", hex(self.read_key_list().model_key())]
        return reference, run(obelysk, arguments, *files, (*keys, "key"), other_files={"list.obl": self.key_list})

    def refused(self, change: str, reason: str, outcome: Outcome = Outcome.REJECTED) -> "PaddedCase":
        return replace(self, kind=Kind.PADDED, name=f"{self.name}, {change}", expected=Verdict(outcome, reason))


def padded_cases() -> Iterator[Case]:
    registration = (MODEL / "registered.obr").read_bytes()
    base, compressed = (
        PaddedCase(Kind.HONEST, f"{FOLDER.name}/{name}", registration, (FOLDER / name).read_bytes())
        for name in ("padded.obk", "compressed.obk")
    )
    compressed = replace(compressed, key_list=(FOLDER / "list.obl").read_bytes())
    yield from (base, compressed)
    yield from changed_statements(base)
    yield from changed_compressed_statements(compressed)
    yield from changed_lists(compressed)


def with_word(case: PaddedCase, field: Field, value: int, reason: str, offset: int = 0) -> PaddedCase:
    changed = replace(case, proof=overwrite(case.proof, field.start + offset, u32(value)))
    return changed.refused(f"{value} in {field.name}", reason)


def changed_statements(honest: PaddedCase) -> Iterator[Case]:
    """The proof has the class (127, 127), the lengths 6 and 70, and the choice (2, 9) after (2, 5)."""
    last = {field.name: field for field in parse_header(honest).proof_fields}
    for name, value, reason in (
        ("token id", VOCABULARY, "outside the vocabulary"),
        ("number of checked rows", 128, "no such class"),
        ("number of checked rows", 64, "does not hold"),
        ("padded prompt length", 0, "does not hold"),
        ("padded prompt length", 59, "does not hold"),
        ("padded completion length", 0, "does not hold"),
        ("padded completion length", 2, "position of a choice"),
        ("format of the choices", 4, "format of the choices"),
        ("number of choices", 129, "number of choices"),
        ("position of a choice", 64, "position of a choice"),
        ("position of a choice", 1, "do not ascend"),
        ("id of a choice", 5, "do not ascend"),
        ("id of a choice", VOCABULARY, "id of a choice"),
        ("id of a choice", 10, "not among its choices"),
        ("unused choices", 1, "unused choice"),
    ):
        yield with_word(honest, last[name], value, reason)


def changed_compressed_statements(honest: PaddedCase) -> Iterator[Case]:
    reader = Reader(honest.proof, Rejected)
    read_compressed(reader)
    fields = {field.name: field for field in reader.fields}
    output = fields["output values"]
    yield with_word(honest, fields["derivation"], 1, "only a padded proof")
    yield with_word(honest, output, 0, "not a list of choices", offset=4)
    yield with_word(honest, output, 10, "not among its choices", offset=output.end - output.start - 4)
    # This is another valid choice, but not the one that the claim has.
    yield with_word(honest, output, 1, "proof of work", offset=12)


def changed_lists(honest: PaddedCase) -> Iterator[Case]:
    assert honest.key_list is not None
    data = honest.key_list
    header, first, second = data[:LIST_HEADER_BYTES], data[LIST_HEADER_BYTES:-CLASS_BYTES], data[-CLASS_BYTES:]
    for change, changed, reason, outcome in (
        ("swapped roots", header + first[:8] + second[8:] + second[:8] + first[8:], "another key", Outcome.REJECTED),
        ("another mode", overwrite(data, 20, u32(1)), "another key", Outcome.REJECTED),
        ("another model", overwrite(data, 24, bytes(32)), "another model", Outcome.BAD_KEY_LIST),
        ("swapped classes", header + second + first, "model's classes", Outcome.BAD_KEY_LIST),
        ("no first class", header + second, "model's classes", Outcome.BAD_KEY_LIST),
        ("no class", header, "no class", Outcome.BAD_KEY_LIST),
        ("a trailing word", data + bytes(4), "too few bytes", Outcome.BAD_KEY_LIST),
    ):
        yield replace(honest, key_list=changed).refused(f"a list with {change}", reason, outcome)
