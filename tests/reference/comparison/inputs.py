"""Changes to token lists and layer features, on whose admission the verifiers must agree without looking at the proof.

Any change to these makes a proof invalid, so damaged proofs cannot show that both verifiers have the same rules for them.
"""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from verifier.decoding.choice import MAX_BIAS, MAX_LOGIT
from verifier.decoding.parsing import OPTIONS
from verifier.inputs.reader import Field, Reader
from verifier.inputs.registration import read_registration
from verifier.outcomes import BadRegistration
from verifier.primitives.integers import u32

from .cases import Case, Kind, parse_header
from .damage import one_of_each, overwrite, with_registration

FINE_TAG = 21
# Both sides of the limits of the specification.
LIMITS = (1, 2, 4, 12, 16, 64, 100, 127, 256, 2**14, 2**15 - 1, 7 * 2**17, 10**6, 2**29 - 1, 2**30 - 1, -(2**15) - 1, -(2**29))
EDGES = [limit + step for limit in LIMITS for step in (0, 1)]
# The smallest and largest value of each signed field of a bounded sequence.
DECODING_RANGES = {
    **{f"value of {name}": (smallest, largest) for name, smallest, largest in OPTIONS.values()},
    "bias": (-MAX_BIAS, MAX_BIAS),
    "logit": (-MAX_LOGIT, MAX_LOGIT),
}


def between(fields: list[Field], before: str, after: str) -> list[Field]:
    names = [field.name for field in fields]
    return fields[names.index(before) + 1 : names.index(after)] if before in names else []


def changed_words(data: bytes, fields: list[Field], random: Random, *, edges: int) -> Iterator[tuple[str, bytes]]:
    """Changes one word of each kind of field to its neighbours, to 0, and to some edges."""
    for field in one_of_each([field for field in fields if field.start < field.end], random):
        offset = random.randrange(field.start, field.end, 4)
        word = int.from_bytes(data[offset : offset + 4], "little")
        for value in sorted({value % 2**32 for value in (word - 1, word + 1, 0, *random.sample(EDGES, edges))} - {word}):
            yield f"{field.name} at {offset} is {value}", overwrite(data, offset, u32(value))


def list_cases(honest: Case, random: Random, *, long: bool) -> Iterator[Case]:
    fields = between(parse_header(honest).proof_fields, "number of output values", "number of value roots")
    changes = list(changed_words(honest.proof, fields, random, edges=len(EDGES) if long else 1))
    for change, proof in changes:
        yield replace(honest, kind=Kind.STATEMENT, name=f"{honest.name}, statement: {change}", proof=proof)
    for change, proof in random.sample(changes, min(len(changes), 4)):
        yield replace(honest, kind=Kind.DAMAGED, name=f"{honest.name}, proof: {change}", proof=proof)


def decoding_cases(honest: Case, random: Random) -> Iterator[Case]:
    """Sets options, biases and logits to both sides of their limits. Within them, the verifiers must choose the same tokens."""
    fields = [field for field in parse_header(honest).proof_fields if field.name in DECODING_RANGES]
    for field in one_of_each(fields, random):
        smallest, largest = DECODING_RANGES[field.name]
        for value in (smallest - 1, smallest, largest, largest + 1):
            name = f"{honest.name}, decoding: {field.name} at {field.start} is {value}"
            yield replace(honest, kind=Kind.STATEMENT, name=name, proof=overwrite(honest.proof, field.start, u32(value % 2**32)))


def feature_cases(honest: Case, random: Random, *, long: bool) -> Iterator[Case]:
    fields = between(parse_header(honest).registration_fields, "number of layers in section 2", "kind")
    changes = list(changed_words(honest.registration, fields, random, edges=4 if long else 1))
    for change, registration in changes if long else random.sample(changes, len(changes) // 2):
        yield replace(with_registration(honest, registration), kind=Kind.MODEL, name=f"{honest.name}, features: {change}")


def with_fine_tag_toggled(registration: bytes) -> Iterator[bytes]:
    """For each layer in turn, adds the tag of fine attention or removes it. It is the last tag, and has no fields."""
    reader = Reader(registration, BadRegistration)
    layers = read_registration(reader).model.layers
    counts = [field for field in reader.fields if field.name == "number of feature words"]
    # Section 2 is a decoder's last section.
    lengths = {field.name: field for field in reader.fields if field.name.endswith(("descriptor bytes", "section bytes"))}

    def value(field: Field) -> int:
        return int.from_bytes(registration[field.start : field.end], "little")

    for layer, count in zip(layers, counts, strict=True):
        end = count.end + 4 * value(count)
        is_fine = layer.features.fine_attention
        changed = (registration[: end - 4] if is_fine else registration[:end] + u32(FINE_TAG)) + registration[end:]
        added = len(changed) - len(registration)
        for field in lengths.values():
            changed = overwrite(changed, field.start, u32(value(field) + added))
        yield overwrite(changed, count.start, u32(value(count) + added // 4))


def fine_tag_cases(honest: Case) -> Iterator[Case]:
    for layer, registration in enumerate(with_fine_tag_toggled(honest.registration)):
        name = f"{honest.name}, features: tag {FINE_TAG} toggled in layer {layer}"
        yield replace(with_registration(honest, registration), kind=Kind.MODEL, name=name)


def mask_cases(honest: Case, random: Random, *, long: bool) -> Iterator[Case]:
    """Gives the first sequence masks in arbitrary encodings, of which only one is canonical."""
    parsed = parse_header(honest)
    count, *_, last = between(parsed.proof_fields, "completion length", "number of value roots")
    served = sum(1 << token for token in set(parsed.sequences[0].completion))
    length = len(parsed.sequences[0].completion)
    for number in range(1000 if long else 100):
        runs = sorted(
            (random.randrange(length), random.choice([0, 1, 1, 1, 2, length])) for _ in range(random.choice([0, 1, 1, 2]))
        )
        words = [3 if runs else 2, 0, 1, 0, 0, len(runs), *(word for run in runs for word in run)]
        pool = [served | random.getrandbits(2) << 31 | random.getrandbits(1) << 64 for _ in range(3)]
        masks = [0]
        for _ in range(sum(size for _, size in runs) if runs else length):
            mask = random.choice(pool)
            base = masks.index(mask) if mask in masks and random.random() < 0.8 else random.randrange(len(masks))
            toggled = [(w, bits) for w in range(3) if (bits := (mask ^ masks[base]) >> (32 * w) & (2**32 - 1))]
            words += [base, len(toggled), *(word for pair in toggled for word in pair)]
            masks.append(mask)
        proof = honest.proof[: count.start] + u32(len(words) // 2, *words) + honest.proof[last.end :]
        yield replace(honest, kind=Kind.STATEMENT, name=f"{honest.name}, masks {number}: {words}", proof=proof)
