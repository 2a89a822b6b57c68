"""Continued proofs: the golden ones, their links in other orders, other checkpoints, the longest texts, and damage."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from random import Random

from verifier.continued.chain import ChainEntry, read_chain
from verifier.continued.checkpoint import Checkpoint, read_checkpoint
from verifier.continued.link import Role
from verifier.inputs.reader import Field, Reader
from verifier.inputs.registration import read_registration
from verifier.inputs.segments import divide
from verifier.outcomes import BadCheckpoint, BadRegistration, Rejected
from verifier.primitives.integers import u32

from .cases import GOLDEN, Case, Kind, any_has_lists, name_of
from .damage import ENTRY_BYTES, damage_bytes, damage_lists, overwrite, with_entries, with_registration
from .inputs import with_fine_tag_toggled
from .verdicts import Outcome, Report, Verdict

FOLDER = GOLDEN / "continued-1"
FINE_FOLDER = GOLDEN / "fine-1"
LINK_FIELDS = ("format", "mode", "number of inherited ids", "inherited ids", "answer start", "id of the parent", "state root")
NEEDS_CHECKPOINT = Verdict(Outcome.NEEDS_CHECKPOINT)


@dataclass(frozen=True)
class Vector:
    case: Case
    reader: Reader  # has read the proof
    chain: list[ChainEntry]

    @property
    def links(self) -> list[bytes]:
        starts = [field.start for field in self.reader.fields if field.name == "magic"]
        return [self.case.proof[start:end] for start, end in pairwise([*starts, len(self.case.proof)])]

    def variant(self, name: str, expected: Verdict, proof: bytes, *checkpoints: Checkpoint) -> Case:
        files = tuple(checkpoint.encode() for checkpoint in checkpoints)
        return replace(self.case, name=f"{self.case.name}, {name}", expected=expected, proof=proof, checkpoints=files)


def valid(proved: Report) -> Verdict:
    return Verdict(Outcome.VALID, proved=proved)


def rejected(reason: str) -> Verdict:
    """The reason shows which of the reference verifier's checks fails, where a later one would fail too."""
    return Verdict(Outcome.REJECTED, reason)


def continued_cases(seed: int, *, long: bool) -> Iterator[Case]:
    cut = read_vector(FOLDER / "dense/cut-answer.obk", [])
    yield replace(cut.case, expected=valid({"inherited_tokens": 0}))
    yield from rearranged_cases(cut, long=long)
    yield from disagreeing_cases(cut)

    step, parent = read_step(FOLDER / "features")
    yield step.case
    yield from parent_cases(step, parent)
    yield from length_cases(step, parent, step.case.registration, 16_384)

    fine_step, fine_parent = read_step(FINE_FOLDER)
    yield fine_step.case
    yield from length_cases(fine_step, fine_parent, fine_step.case.registration, 32_768)
    # One layer with standard attention brings back the shorter limit.
    yield from length_cases(fine_step, fine_parent, next(with_fine_tag_toggled(fine_step.case.registration)), 16_384)
    yield from checkpoint_length_cases(fine_step, fine_parent, 32_768)

    random = Random(f"{seed} continued")
    checkpoint_reader = Reader(parent.encode(), BadCheckpoint)
    read_checkpoint(checkpoint_reader)
    # The id does not cover the security level.
    checkpoint_reader.fields = [field for field in checkpoint_reader.fields if field.name != "security level"]
    for damage, file in damage_bytes(checkpoint_reader, random):
        name = f"{step.case.name}, checkpoint: {damage}"
        yield replace(step.case, name=name, expected=Verdict(Outcome.BAD_CHECKPOINT), checkpoints=(file,))
    for vector in (step, cut, fine_step) if long else (step,):
        # A short run damages only what format 5 changes in a header, and one field of the states.
        fields = vector.reader.fields
        of_states = [field for field in fields if field.name.endswith(("state row round", "state symbols"))]
        of_header = [field for field in fields if field.name in LINK_FIELDS]
        yield from damaged_links(vector, [*of_header, random.choice(of_states)], random, long=long)


def read_step(folder: Path) -> tuple[Vector, Checkpoint]:
    """Returns a proof that must give the stored checkpoint, and its parent."""
    parent = read_checkpoint(Reader((folder / "parent.obc").read_bytes(), BadCheckpoint))
    step = read_vector(folder / "step.obk", [parent])
    expected = valid({"checkpoint_file": (folder / "step.obc").read_bytes().hex()})
    return replace(step, case=replace(step.case, expected=expected)), parent


def read_vector(proof: Path, checkpoints: list[Checkpoint]) -> Vector:
    registration = (proof.parent / "registered.obr").read_bytes()
    reader = Reader(proof.read_bytes(), Rejected)
    chain = read_chain(reader, read_registration(Reader(registration, BadRegistration)), checkpoints)
    case = Case(
        Kind.CONTINUED,
        name_of(proof),
        registration,
        reader.data,
        has_lists=any(any_has_lists(entry.proof.header.sequences) for entry in chain),
        checkpoints=tuple(checkpoint.encode() for checkpoint in checkpoints),
    )
    return Vector(case, reader, chain)


def rearranged_cases(cut: Vector, *, long: bool) -> Iterator[Case]:
    """Every link in these is valid by itself, so only the rules of chains decide."""
    links = cut.links
    start = [entry.link.role for entry in cut.chain].index(Role.STARTS_ANSWER)
    assert 0 < start < len(links) - 1, "the vector must be cut within its prompt and within its answer"

    def chain(name: str, expected: Verdict, order: list[int], *checkpoints: Checkpoint) -> Case:
        return cut.variant(name, expected, b"".join(links[i] for i in order), *checkpoints)

    every = list(range(len(links)))
    gap = rejected("does not start where the one before it ends")
    yield chain("reversed", NEEDS_CHECKPOINT, every[::-1])
    yield chain("without its first link", NEEDS_CHECKPOINT, every[1:])
    yield chain("without the answer's start", gap, every[:start] + every[start + 1 :])
    yield chain("the answer's first two links swapped", gap, [*every[:start], start + 1, start, *every[start + 2 :]])
    yield chain("the first link twice", gap, [0, *every])
    yield chain("the last link twice", gap, [*every, every[-1]])
    yield chain("only its prompt", rejected("no link starts the answer"), every[:start])
    yield chain("resumed from a checkpoint", rejected("the first link resumes"), every[start + 1 :], cut.chain[start].checkpoint)
    # Callers must compare the answer, because a chain cut between its links proves a shorter one.
    for last in every[start:-1] if long else [start]:
        yield chain(f"up to link {last}", valid({}), every[: last + 1])
    yield cut.variant("cut within the last link", rejected("too few bytes"), cut.case.proof[:-1])


def disagreeing_cases(cut: Vector) -> Iterator[Case]:
    """Changes one link's statement. The reference verifier compares the links before it checks their groups."""
    proof = cut.case.proof
    changes = {
        "token id": (len(cut.links[0]), "changes the text"),
        "value of presence_penalty": (len(proof), "different decodings"),
    }
    for name, (end, reason) in changes.items():
        *_, field = (field for field in cut.reader.fields if field.name == name and field.end <= end)
        word = int.from_bytes(proof[field.start : field.end], "little")
        yield cut.variant(f"another {name} in one link", rejected(reason), overwrite(proof, field.start, u32(word ^ 1)))


def parent_cases(step: Vector, parent: Checkpoint) -> Iterator[Case]:
    proof = step.case.proof
    own = step.chain[-1].checkpoint
    yield step.variant("no checkpoint", NEEDS_CHECKPOINT, proof)
    yield step.variant("its own checkpoint", NEEDS_CHECKPOINT, proof, own)
    yield step.variant("a weak parent", Verdict(Outcome.BAD_CHECKPOINT), proof, replace(parent, security_thousandths=95_999))
    weaker = replace(parent, security_thousandths=96_500)
    yield step.variant("a weaker parent among others", valid({"security_bits": 96.5}), proof, own, weaker)

    # The link is made to name each of these, so that the comparison of ids does not decide.
    impostors = {
        "is of another model": replace(parent, model_id=bytes(32)),
        "has the wrong number of state roots": replace(parent, state_roots=parent.state_roots[:-1]),
        "does not have the inherited ids": replace(parent, ids=[parent.ids[0] ^ 1, *parent.ids[1:]]),
    }
    for flaw, impostor in impostors.items():
        yield step.variant(f"a parent that {flaw}", rejected(flaw), proof.replace(parent.id, impostor.id, 1), impostor)


def length_cases(step: Vector, parent: Checkpoint, registration: bytes, limit: int) -> Iterator[Case]:
    for kind, rows in ((Kind.LONGEST, limit), (Kind.TOO_LONG, limit + 1)):
        yield replace(lengthened(step, parent, registration, rows), kind=kind)


def lengthened(step: Vector, parent: Checkpoint, file: bytes, rows: int) -> Case:
    """Lets the first link inherit more ids, from a made-up parent. The registration in `file` gets enough positions."""
    reader = Reader(file, BadRegistration)
    read_registration(reader)
    file = overwrite(file, first_field(reader, "positions").start, u32(2 * rows))
    registration = read_registration(Reader(file, BadRegistration))

    link = step.chain[0].link
    added = [0] * (rows - link.rows)
    inherited = link.text[: link.inherited] + added
    parent = replace(parent, model_id=registration.model_id, ids=inherited)
    proof = step.links[0]
    fields = u32(len(inherited), *inherited, link.answer_start + len(added)) + parent.id
    start = first_field(step.reader, "number of inherited ids").start
    proof = proof[:start] + fields + proof[first_field(step.reader, "id of the parent").end :]

    # A longer text has shorter spans, and the binary counts their boundaries before it checks the length.
    layout = replace(step.chain[0].proof.rows, inherited=len(inherited))
    values = 2 * len(layout.blocks) * (sum(map(len, divide(registration, layout))) - 1)
    proof = with_entries(proof, first_field(step.reader, "boundary values"), bytes(values * ENTRY_BYTES["boundary values"]))
    return with_registration(step.variant(f"length: {rows} rows", rejected(""), proof, parent), file)


def first_field(reader: Reader, name: str) -> Field:
    return next(field for field in reader.fields if field.name == name)


def checkpoint_length_cases(step: Vector, parent: Checkpoint, limit: int) -> Iterator[Case]:
    """Neither checkpoint is the parent, but only the shorter one parses."""
    for count, expected in ((limit, NEEDS_CHECKPOINT), (limit + 1, Verdict(Outcome.BAD_CHECKPOINT))):
        yield step.variant(f"length: a checkpoint of {count} ids", expected, step.case.proof, replace(parent, ids=[0] * count))


def damaged_links(vector: Vector, short_run_fields: list[Field], random: Random, *, long: bool) -> Iterator[Case]:
    reader = Reader(vector.case.proof, Rejected)
    reader.fields = vector.reader.fields if long else short_run_fields
    damages = [*damage_bytes(reader, random), *(damage_lists(reader, random) if long else ())]
    for damage, proof in damages:
        yield replace(vector.case, kind=Kind.DAMAGED, name=f"{vector.case.name}, proof: {damage}", proof=proof)
