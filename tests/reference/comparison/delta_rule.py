"""Hybrids: the golden proofs, their models' fields on both sides of each limit, the largest statements, and damage."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from verifier.primitives.integers import u32

from .cases import GOLDEN, Case, Kind, parse_header, read_case
from .damage import damaged_cases, overwrite, with_registration
from .inputs import feature_cases

FOLDER = GOLDEN / "delta-1"
# The smallest and largest value of fields whose range does not depend on the others.
RANGES = {
    **{f"shift of delta {name}": (1, 14) for name in ("q", "k", "v", "gates")},
    **{f"fraction of delta {name}": (4, 18) for name in ("q", "k", "v")},
    "fraction of delta gates": (4, 10),
    "bias of a decay": (1 - 2**29, 2**29 - 1),
    "offset of a decay": (0, 2**15 - 1),
    "gain of a head": (1, 1023),
    "delta head width": (8, 128),
}


def delta_rule_cases(seed: int, *, long: bool) -> Iterator[Case]:
    text, batch = (read_case(Kind.HONEST, FOLDER / name, FOLDER) for name in ("text.obk", "batch.obk"))
    yield from (text, batch)
    random = Random(f"{seed} delta rule")
    limits = list(limit_cases(text))
    yield from limits if long else random.sample(limits, 8)
    yield from size_cases(text)
    if long:
        yield from feature_cases(text, random, long=False)
    for honest in (text, batch) if long else (text,):
        damaged = list(damaged_cases(honest, random, long=long))
        yield from damaged if long else random.sample(damaged, 3)


def limit_cases(honest: Case) -> Iterator[Case]:
    fields = {field.name: field for field in parse_header(honest).registration_fields}
    for name, (smallest, largest) in RANGES.items():
        for value in (smallest - 1, smallest, largest, largest + 1):
            registration = overwrite(honest.registration, fields[name].start, u32(value % 2**32))
            yield replace(with_registration(honest, registration), kind=Kind.MODEL, name=f"{honest.name}, {name} is {value}")


def size_cases(honest: Case) -> Iterator[Case]:
    """Replaces the statement by the largest batch, and by those with one more sequence or one more row."""
    fields = {field.name: field for field in parse_header(honest).proof_fields}
    start, end = fields["number of token ids"].start, fields["number of output values"].start
    for rows in ([64] * 64, [1] * 65, [64] * 63 + [65]):
        ids = [0] * (sum(rows) + len(rows))
        statement = u32(len(ids), *ids, len(rows), *(word for prompt in rows for word in (prompt, 1)))
        name = f"{honest.name}, statement: {sum(rows)} rows in {len(rows)} sequences"
        yield replace(honest, kind=Kind.STATEMENT, name=name, proof=honest.proof[:start] + statement + honest.proof[end:])
