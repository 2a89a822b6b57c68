"""Compressed proofs: the golden ones, under their own keys and under others, and with damage."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from verifier.compressed.file import read_compressed
from verifier.compressed.key import parse_key
from verifier.inputs.reader import Reader
from verifier.outcomes import Rejected

from .cases import GOLDEN, Case, Kind
from .damage import damage_bytes, damage_lists

# The folder of each golden proof's registration.
MODELS = {"classifier": "classifier-1", "grouped": "c9cbc35e/home/models/grouped"}


def compressed_cases(seed: int, *, long: bool) -> Iterator[Case]:
    classifier, decoder = (read_case(name, folder) for name, folder in MODELS.items())
    sampled = replace(read_case("sampled", MODELS["grouped"]), is_sampled=True)
    yield from (classifier, decoder, sampled)
    yield replace(sampled, kind=Kind.FORGED, name=f"{sampled.name}, the key of a greedy answer", key=decoder.key)

    forged = replace(classifier, kind=Kind.FORGED)
    yield replace(forged, name=f"{classifier.name}, another key", key=decoder.key)
    yield replace(forged, name=f"{classifier.name}, another model", registration=decoder.registration)
    original = (GOLDEN / MODELS["classifier"] / "proof.obk").read_bytes()
    yield replace(forged, name=f"{classifier.name}, a key for the original proof", proof=original)

    # Only a decoder's statement has sequences, and only an encoder's has output values. Their other fields are alike.
    tried = set()
    for honest in (classifier, decoder):
        random = Random(f"{seed} {honest.name}")
        reader = Reader(honest.proof, Rejected)
        read_compressed(reader)
        for damage, proof in (*damage_bytes(reader, random), *(damage_lists(reader, random) if long else ())):
            if long or damage not in tried:
                tried.add(damage)
                yield replace(honest, kind=Kind.DAMAGED, name=f"{honest.name}, proof: {damage}", proof=proof)


def read_case(name: str, model_folder: str) -> Case:
    proof = GOLDEN / "compressed-1" / f"{name}.obk"
    registration = GOLDEN / model_folder / "registered.obr"
    key = parse_key(proof.with_suffix(".key").read_text().strip())
    return Case(Kind.HONEST, f"compressed-1/{proof.name}", registration.read_bytes(), proof.read_bytes(), key=key)
