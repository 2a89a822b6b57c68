"""Checks the wiring of the wrap and of golden keys, and that bad wiring and damaged wraps are rejected."""

import argparse
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from comparison.bad_wiring import faults
from comparison.cases import GOLDEN, Case
from comparison.compressed import MODELS, read_case
from comparison.damage import damage_bytes, damage_lists, overwrite
from verifier.compressed.file import read_compressed
from verifier.compressed.verify import WrapFiles, verify_compressed
from verifier.compressed.wrap import WRAP_ROOT, check_wrap
from verifier.gates.verify import check_gate_proof
from verifier.inputs.reader import Reader
from verifier.inputs.registration import read_registration
from verifier.outcomes import Rejected
from verifier.padded.key_list import read_key_list
from verifier.primitives.blake2s import BLAKE2S
from verifier.primitives.field import P
from verifier.primitives.integers import u32
from verifier.primitives.poseidon import STARKNET_PRIME
from verifier.wiring.columns import check_committed, read_columns
from verifier.wiring.folder import read_steps
from verifier.wiring.verify import StepFiles, check_tree, check_wiring, read_step

COMPRESSED = GOLDEN / "compressed-1"
CONTRACT = GOLDEN.parents[1] / "protocol/cairo/compressed/src/circuit.cairo"
# Far more than compressing a toy's proof takes, even on a busy machine.
TIMEOUT_SECONDS = 1800
# A short run damages a wrap in this many ways.
SHORT_RUN_DAMAGES = 4


@dataclass(frozen=True)
class Check:
    name: str
    run: Callable[[], object]
    reason: str | None = None  # a part of the expected rejection; None if it must pass

    def failure(self) -> str | None:
        try:
            self.run()
        except Rejected as error:
            return None if self.reason is not None and self.reason in str(error) else f"rejected: {error}"
        return None if self.reason is None else "accepted"


@dataclass(frozen=True)
class Programs:
    obelysk: Path
    folder: Path

    def run(self, program: Path, *arguments: str | Path) -> None:
        subprocess.run(
            [program.resolve(), *arguments], cwd=self.folder, timeout=TIMEOUT_SECONDS, check=True, stdout=subprocess.DEVNULL
        )

    def export(self, name: str, *arguments: str | Path) -> Path:
        self.run(self.obelysk.parent / "examples" / "export_wiring", *arguments, name)
        return self.folder / name


def verify(case: Case, wrap: WrapFiles | None = None, steps: Path | None = None) -> object:
    assert case.key is not None
    return verify_compressed(case.registration, case.proof, case.key, wrap, read_steps(steps) if steps else None)


def wrap_checks(programs: Programs, random: Random, *, long: bool) -> Iterator[Check]:
    assert re.search(f"FIXED_ROOT: felt252 = 0x{WRAP_ROOT.hex()};", CONTRACT.read_text()), "the contract has another root"
    classifier, decoder = (read_case(name, folder) for name, folder in MODELS.items())
    wrap = (COMPRESSED / "classifier.wrap").read_bytes()
    # They are recorded from another proof than the wrap's, so they cannot depend on its point.
    columns = programs.export("wrap.columns", "wrap", COMPRESSED / "grouped.obk").read_bytes()
    yield Check("the wrap, and its wiring", partial(verify, classifier, WrapFiles(wrap, columns)))
    yield Check("the wrap of another proof", partial(verify, decoder, WrapFiles(wrap)), "proof of work")
    other_constant = overwrite(columns, 0, bytes([columns[0] ^ 1]))
    yield Check("another constant in the wrap", partial(verify, classifier, WrapFiles(wrap, other_constant)), "commits to")
    if long:
        yield Check("a second wrap", partial(verify, decoder, WrapFiles((COMPRESSED / "grouped.wrap").read_bytes(), columns)))

    output = read_compressed(Reader(classifier.proof, Rejected)).wrap_output()
    reader = Reader(wrap, Rejected)
    check_wrap(output, reader)
    node = next(field.start for field in reader.fields if field.name == "witness digests")
    same_residue = (int.from_bytes(wrap[node : node + 32], "big") + STARKNET_PRIME).to_bytes(32, "big")
    yield Check(
        "a wrap's node plus the prime",
        partial(check_wrap, output, Reader(overwrite(wrap, node, same_residue), Rejected)),
        "canonical",
    )
    damages = [*damage_bytes(reader, random), *damage_lists(reader, random)]
    for damage, file in damages if long else random.sample(damages, SHORT_RUN_DAMAGES):
        yield Check(f"a damaged wrap: {damage}", partial(check_wrap, output, Reader(file, Rejected)), "")


def toy_checks(programs: Programs) -> Iterator[Check]:
    folder = programs.export("toy", "toy")
    child, parent = read_steps(folder)
    yield Check("a toy tree", partial(check_tree, [child, parent]))
    yield Check("a step that its parent does not name", partial(check_tree, [parent, child]), "as a constant")
    yield Check("no steps", partial(check_tree, []), "no steps")
    yield Check("the steps of another key", partial(verify, read_case("grouped", MODELS["grouped"]), steps=folder), "another key")
    for name, files, reason in (
        ("too few columns", replace(parent, columns=parent.columns[:-4]), "too few bytes"),
        ("too many columns", replace(parent, columns=parent.columns + bytes(4)), "trailing bytes"),
        ("a cell that is p", replace(parent, columns=overwrite(parent.columns, 0, u32(P))), "canonical"),
        ("another root", replace(parent, step=overwrite(parent.step, 28, bytes(32))), "proof of work"),
        ("seven gates", replace(parent, step=overwrite(parent.step, 0, u32(7))), "six or eight"),
        ("a block of one row", replace(parent, step=overwrite(parent.step, 4, u32(17))), "shape is malformed"),
        ("a bus of 2^30 gates", replace(parent, step=overwrite(parent.step, 4, u32(2**30))), "too many leaves"),
        ("a longer proof", replace(parent, step=parent.step + b"\0"), "trailing bytes"),
    ):
        yield Check(f"a step with {name}", partial(check_tree, [files]), reason)
    yield from fault_checks(child)


def fault_checks(files: StepFiles) -> Iterator[Check]:
    step = read_step(Reader(files.step, Rejected))
    claims = check_gate_proof(BLAKE2S, step.circuit, step.root, step.proof)
    columns = read_columns(step.circuit, files.columns)
    for fault in faults(step.circuit, columns):
        yield Check(fault.name, partial(check_wiring, step.circuit, fault.columns), fault.reason)
    for column, cells in columns.items():
        changed = cells.copy()
        changed[-1] ^= 1
        yield Check(f"another cell in column {column.index}", partial(check_committed, {column: changed}, claims), "commits to")


def tree_checks(programs: Programs) -> Iterator[Check]:
    classifier = GOLDEN / MODELS["classifier"]
    steps = programs.export("classifier", "tree", classifier / "registered.obr", classifier / "proof.obk")
    yield Check("the steps of a classifier's key", partial(verify, read_case("classifier", MODELS["classifier"]), steps=steps))

    decoder = GOLDEN / MODELS["grouped"]
    request = "--ids 3,1,4,1,5,9 --max-tokens 2 --ignore-eos --temperature 0.7 --seed 7"
    programs.run(programs.obelysk, "prove", "--home", "home", "--model", decoder, *request.split(), "--out", "sampled.obk")
    steps = programs.export("sampled", "tree", decoder / "registered.obr", "sampled.obk")
    yield Check("the steps of a sampled answer's key", partial(verify, read_case("sampled", MODELS["grouped"]), steps=steps))
    yield padded_check(programs)


def padded_check(programs: Programs) -> Check:
    decoder, folder = GOLDEN / MODELS["grouped"], GOLDEN / "reference-4"
    request = ["--ids", "3,1,4,1,5,9", "--max-tokens", "3", "--padded", "--choices-file", str(folder / "choices.jsonl")]
    programs.run(programs.obelysk, "prove", "--home", "home", "--model", decoder, *request, "--out", "padded.obk")
    steps = programs.export("padded", "tree", decoder / "registered.obr", "padded.obk")
    registration, proof, listed = (
        file.read_bytes() for file in (decoder / "registered.obr", folder / "compressed.obk", folder / "list.obl")
    )
    key_list = read_key_list(Reader(listed, Rejected), read_registration(Reader(registration, Rejected)))
    return Check(
        "the steps of a class in a key list", partial(verify_compressed, registration, proof, key_list, None, read_steps(steps))
    )


def all_checks(programs: Programs, seed: int, *, long: bool) -> Iterator[Check]:
    yield from toy_checks(programs)
    yield from wrap_checks(programs, Random(seed), long=long)
    if long:
        yield from tree_checks(programs)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("obelysk", type=Path, help="the path of the binary, with examples/export_wiring beside it")
    parser.add_argument("--long", action="store_true", help="also check every step of three keys, and do every damage to a wrap")
    parser.add_argument("--seed", type=int, default=0, help="chooses the damage")
    arguments = parser.parse_args()

    passed = failed = 0
    with TemporaryDirectory() as folder:
        for check in all_checks(Programs(arguments.obelysk, Path(folder)), arguments.seed, long=arguments.long):
            if failure := check.failure():
                print(f"FAILED {check.name}: {failure}", flush=True)
                failed += 1
            else:
                passed += 1
    print(f"{passed} passed, {failed} failed, with seed {arguments.seed}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
