"""Compares the reference verifier with `obelysk verify` on golden proofs, forgeries, damaged files and changed inputs."""

import argparse
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

from comparison.cases import Case, forged_cases, golden_cases, out_of_scope_cases
from comparison.compressed import compressed_cases
from comparison.continued import continued_cases
from comparison.damage import damaged_cases
from comparison.indexed_scores import indexed_cases
from comparison.inputs import decoding_cases, feature_cases, fine_tag_cases, list_cases, mask_cases
from comparison.padded import padded_cases

# A short run damages only this proof, which has several groups and is quick to verify.
SHORT_RUN_PROOF = "reference-1/gpt2/greedy.obk"
# A short run changes the features of these proofs' models. They have the tags of experts and latents, and few rows.
SHORT_RUN_FEATURES = ("features-3/proofs/features-2.obk", "groups-1/proofs/features-2.obk")
# This proof has many rows, so a short run changes only its model's tags of fine attention.
FINE_PROOF = "fine-1/whole.obk"
# This proof has one greedy sequence.
MASKED_PROOF = "reference-2/lists/format-2.obk"


def all_cases(forgeries: Path | None, seed: int, *, long: bool) -> Iterator[Case]:
    golden = {case.name: case for case in golden_cases()}
    yield from golden.values()
    yield from out_of_scope_cases()
    yield from compressed_cases(seed, long=long)
    yield from continued_cases(seed, long=long)
    yield from indexed_cases(seed, long=long)
    yield from padded_cases()
    if forgeries:
        yield from forged_cases(forgeries)
    for honest in golden.values() if long else [golden[SHORT_RUN_PROOF]]:
        yield from damaged_cases(honest, Random(f"{seed} {honest.name}"), long=long)
    for name, honest in golden.items():
        random = Random(f"{seed} inputs of {name}")
        yield from list_cases(honest, random, long=long)
        yield from decoding_cases(honest, random)
        if name in SHORT_RUN_FEATURES or (long and name.startswith(("reference-2", "reference-5", FINE_PROOF))):
            yield from feature_cases(honest, random, long=long)
        if name in (*SHORT_RUN_FEATURES, FINE_PROOF):
            yield from fine_tag_cases(honest)
        if name == MASKED_PROOF:
            yield from mask_cases(honest, random, long=long)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("obelysk", type=Path, help="the path of the binary, with examples/verify_lists beside it")
    parser.add_argument(
        "--forgeries", type=Path, help="a folder of NAME/registered.obr, NAME/*.obk and any NAME/*.obc; honest*.obk are valid"
    )
    parser.add_argument("--long", action="store_true", help="do every kind of damage to every golden proof")
    parser.add_argument("--seed", type=int, default=0, help="chooses the damaged bits")
    parser.add_argument("--only", default="", metavar="TEXT", help="run the cases whose names contain this text")
    parser.add_argument("--verbose", action="store_true", help="print both verdicts of every case")
    arguments = parser.parse_args()

    passed: Counter[str] = Counter()
    failed = 0
    for case in all_cases(arguments.forgeries, arguments.seed, long=arguments.long):
        if arguments.only not in case.name:
            continue
        try:
            reference, binary = case.verdicts(arguments.obelysk)
        except Exception as error:
            error.add_note(f"in the case {case.name}")
            raise
        passes = case.passes(reference, binary)
        if passes:
            passed[f"{case.kind}: {reference.outcome}"] += 1
        else:
            failed += 1
        if arguments.verbose or not passes:
            print(f"{'ok' if passes else 'FAILED'} {case.name} ({case.kind})")
            for name, verdict in (("reference", reference), ("obelysk", binary)):
                print(f"    {name}: {verdict.outcome}: {verdict.reason or verdict.proved}", flush=True)

    for description, count in passed.items():
        print(f"{count:5} {description}")
    print(f"{passed.total()} passed, {failed} failed, with seed {arguments.seed}")
    return 0 if passed and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
