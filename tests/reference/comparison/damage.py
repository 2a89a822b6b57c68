"""Seeded damage to every kind of field of a valid proof and its registration. The parser says where the fields are."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from random import Random

from verifier.inputs.reader import Field, Reader
from verifier.inputs.registration import read_registration
from verifier.outcomes import BadRegistration, Rejected, Unsupported
from verifier.primitives.field import P
from verifier.primitives.integers import u32
from verifier.protocol.proof import read_proof

from .cases import Case, Kind

# The bytes of an entry, for the lists that follow their count. A flipped bit in a count only derails the parser, whereas
# a list that is really longer or shorter reaches the checks of its length.
ENTRY_BYTES = {
    "value roots": 32,
    "boundary values": 16,
    "weight symbols": 4,
    "weight digests": 32,
    "value symbols": 4,
    "value digests": 32,
    "own state symbols": 4,
    "own state digests": 32,
    "parent state symbols": 4,
    "parent state digests": 32,
    "histogram symbols": 4,
    "histogram digests": 32,
    "witness symbols": 4,
    "witness digests": 32,
    "fixed symbols": 4,
    "fixed digests": 32,
    "word symbols": 16,
    "word digests": 32,
}


def damaged_cases(honest: Case, random: Random, *, long: bool) -> Iterator[Case]:
    """Always damages every kind of field of the proof. A short run has only a third of the other cases."""
    registration_reader = Reader(honest.registration, BadRegistration)
    proof_reader = Reader(honest.proof, Rejected)
    read_proof(proof_reader, read_registration(registration_reader))

    def sample(damages: Iterator[tuple[str, bytes]]) -> list[tuple[str, bytes]]:
        every = list(damages)
        return every if long else random.sample(every, len(every) // 3)

    for damage, proof in (*damage_bytes(proof_reader, random), *sample(damage_lists(proof_reader, random))):
        yield replace(honest, kind=Kind.DAMAGED, name=f"{honest.name}, proof: {damage}", proof=proof)
    for damage, registration in sample(damage_bytes(registration_reader, random)):
        yield replace(with_registration(honest, registration), kind=Kind.DAMAGED, name=f"{honest.name}, registration: {damage}")


def with_registration(honest: Case, registration: bytes) -> Case:
    """Gives the proof the new model id, so that the verifiers go on to use the changed numbers."""
    proof = honest.proof
    with suppress(BadRegistration, Unsupported):
        old, new = (read_registration(Reader(file, BadRegistration)).model_id for file in (honest.registration, registration))
        proof = proof.replace(old, new, 1)
    return replace(honest, registration=registration, proof=proof)


def damage_bytes(reader: Reader, random: Random) -> Iterator[tuple[str, bytes]]:
    data = reader.data
    yield "empty", b""
    yield "cut short", data[: random.randrange(len(data))]
    yield "a trailing byte", data + b"\0"
    for field in one_of_each([field for field in reader.fields if field.start < field.end], random):
        offset = random.randrange(field.start, field.end)
        yield f"a bit of {field.name}", overwrite(data, offset, bytes([data[offset] ^ (1 << random.randrange(8))]))


def damage_lists(reader: Reader, random: Random) -> Iterator[tuple[str, bytes]]:
    data = reader.data
    lists = [field for field in reader.fields if field.name in ENTRY_BYTES]
    for field in one_of_each([field for field in lists if field.start == field.end], random):
        yield f"an entry in empty {field.name}", with_entries(data, field, bytes(ENTRY_BYTES[field.name]))
    for field in one_of_each([field for field in lists if field.start < field.end], random):
        entries = data[field.start : field.end]
        size = ENTRY_BYTES[field.name]
        yield f"more {field.name}", with_entries(data, field, entries + entries[-size:])
        yield f"fewer {field.name}", with_entries(data, field, entries[:-size])
        if size < 32:
            same_residue = u32(int.from_bytes(entries[:4], "little") + P)
            yield f"non-canonical {field.name}", overwrite(data, field.start, same_residue)


def one_of_each(fields: list[Field], random: Random) -> list[Field]:
    by_name = defaultdict(list)
    for field in fields:
        by_name[field.name].append(field)
    return [random.choice(candidates) for candidates in by_name.values()]


def overwrite(data: bytes, offset: int, replacement: bytes) -> bytes:
    return data[:offset] + replacement + data[offset + len(replacement) :]


def with_entries(data: bytes, field: Field, entries: bytes) -> bytes:
    """Replaces a list, and the count before it."""
    return data[: field.start - 4] + u32(len(entries) // ENTRY_BYTES[field.name]) + entries + data[field.end :]
