"""Writes a table of valid and invalid proofs with the CLI's verdict on each, for the Node and Python tests.

Arguments: the obelysk binary, an empty output folder, and proofs (golden files, or files next to their `registered.obr`).
"""

import json
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

KEYS = ("security_bits", "mode", "model_id", "ids", "sequences", "sampling", "decoding", "digest")
PROOF_WARNINGS = ("unchecked_weights", "unchecked_scale", "server_seed", "hidden_prompt")
FILE_WARNINGS = ("unchecked_files", "unchecked_end")
GOLDEN = Path(__file__).resolve().parents[3] / "tests" / "golden"
# Offsets in a registration, and of the model id in a proof.
SEED_GRINDING, DESCRIPTOR_LENGTH, DESCRIPTOR, KIND, NAME_LENGTH = 10, 45, 49, 55, 56
MODEL_ID = slice(10, 42)


@dataclass(frozen=True)
class Case:
    """A proof, its registration, and the options of Python's `verify`."""

    name: str
    registration: Path
    proof: bytes
    options: dict[str, Any] = field(default_factory=dict)


def changed(proof: bytes, at: int) -> bytes:
    """Return the proof with one bit of one byte changed."""
    return proof[:at] + bytes([proof[at] ^ 1]) + proof[at + 1 :]


def damage_cases(program: str, folder: Path, proofs: list[Path]) -> list[Case]:
    """Return each proof intact and damaged, plus malformed proofs and proofs paired with the wrong model."""
    table: list[Case] = []
    for path in proofs:
        proof, registration = path.read_bytes(), registration_of(path)
        options = {"drawn": True} if any(run(program, ["inspect", str(path)], folder)["sampling"]) else {}
        table.append(Case(f"{path.name}, whole", registration, proof, options))
        # These offsets hit a token id, the first segment's claims and the openings.
        offsets = (46, 2000, len(proof) // 2, len(proof) - 5)
        table += [Case(f"{path.name}, byte {at} changed", registration, changed(proof, at), options) for at in offsets]
    proof, registration = proofs[-1].read_bytes(), registration_of(proofs[-1])
    malformed = {
        "version changed": changed(proof, 4),
        "model id changed": changed(proof, 10),
        "mode changed": changed(proof, 9),
        "last byte missing": proof[:-1],
        "cut in half": proof[: len(proof) // 2],
        "cut in its header": proof[:50],
        "one byte more": proof + b"\0",
        "empty": b"",
        "no proof at all": b"%PDF-1.7 is another format",
    }
    table += [Case(name, registration, content) for name, content in malformed.items()]
    others = dict.fromkeys(other for other in map(registration_of, proofs) if other.read_bytes() != registration.read_bytes())
    return table + [Case(f"of another model, not {other.parent.name}", other, proof) for other in others]


def golden(name: str, proof: str, **options: object) -> Case:
    """Return the case of a golden proof."""
    return Case(name, registration_of(GOLDEN / proof), (GOLDEN / proof).read_bytes(), options)


def option_cases() -> list[Case]:
    """Return cases for each option and warning, and for the floor on security."""
    sampled = "74861ab/proofs/drawn-1.obk"
    return [
        golden("first of two answers", "two-answers/first.obk"),
        golden("second of two answers", "two-answers/second.obk"),
        golden("lean layers and a short block", "reference-1/lean/greedy.obk"),
        golden("too few bits", "weak/proof.obk", drawn=True, weights_checked=True),
        golden("weights checked", "b880065/proofs/encoder-1.obk", weights_checked=True),
        golden("temperature without seed", sampled, temperature=0.8),
        golden("right seed", sampled, temperature=0.8, seed=5, sequence=0, weights_checked=True),
        golden("wrong seed", sampled, temperature=0.8, seed=6),
        golden("wrong temperature", sampled, temperature=0.7),
        golden("no such sequence", sampled, drawn=True, sequence=1),
        golden("greedy instead of sampled", "f0d951a/proofs/decoder-1.obk", temperature=0.8, seed=5),
    ]


def compressed_cases() -> list[Case]:
    """Return compressed proofs under their own keys and others, and a damaged one."""
    table = [golden("a key for an ordinary proof", "classifier-1/proof.obk", key="0x1")]
    for name, model in (("classifier", "classifier-1"), ("grouped", "c9cbc35e/home/models/grouped")):
        path, registration = GOLDEN / "compressed-1" / f"{name}.obk", GOLDEN / model / "registered.obr"
        proof, own_key = path.read_bytes(), {"key": path.with_suffix(".key").read_text().strip()}
        table += [
            Case(f"compressed {name}, whole", registration, proof, own_key),
            Case(f"compressed {name}, another key", registration, proof, {"key": "0x1"}),
            Case(f"compressed {name}, damaged", registration, changed(proof, len(proof) // 2), own_key),
        ]
    path = GOLDEN / "compressed-1/sampled.obk"
    sampled = {"key": path.with_suffix(".key").read_text().strip(), "temperature": 0.7, "seed": 7}
    table.append(Case("compressed and sampled, whole", registration, path.read_bytes(), sampled))
    return table


def newer_registration(folder: Path) -> Case:
    """Return an older proof with its model's later registration, which has one more byte to allow sampling."""
    old = golden("older proof, newer registration", "f0d951a/proofs/decoder-1.obk")
    registration = bytearray(old.registration.read_bytes())
    (length,) = struct.unpack_from("<I", registration, DESCRIPTOR_LENGTH)
    struct.pack_into("<I", registration, DESCRIPTOR_LENGTH, length + 1)
    registration[KIND] += 1
    registration.insert(DESCRIPTOR + length, 20)
    (folder / "newer.obr").write_bytes(registration)
    return Case(old.name, folder / "newer.obr", old.proof)


def oversized_registration(program: str, folder: Path) -> Case:
    """Return an encoder with 2^32 attention channels, one more than WebAssembly's `usize` holds."""
    honest = golden("2^32 attention channels", "b880065/proofs/encoder-1.obk")
    registration = bytearray(honest.registration.read_bytes())
    (name_length,) = struct.unpack_from("<I", registration, NAME_LENGTH)
    # Heads and their dimension follow four other dimensions.
    struct.pack_into("<II", registration, NAME_LENGTH + 4 + name_length + 16, 1 << 20, 1 << 12)
    # Without grinding, the proof gets as far as the circuit.
    registration[SEED_GRINDING] = 0
    path = folder / "oversized.obr"
    path.write_bytes(registration)
    proof = bytearray(honest.proof)
    proof[MODEL_ID] = bytes.fromhex(run(program, ["verify", str(path), "--model", str(path)], folder)["model_id"])
    return Case(honest.name, path, bytes(proof))


def run(program: str, arguments: list[str], home: Path) -> dict[str, Any]:
    """Return the JSON of a command that accepts or rejects."""
    command = [program, "--home", str(home), "--json", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if result.returncode not in (0, 1):
        sys.exit(f"{' '.join(command)}: exit code {result.returncode}\n{result.stderr}")
    verdict: dict[str, Any] = json.loads(result.stdout)
    return verdict


def row(program: str, case: Case, proof: Path) -> dict[str, Any]:
    """Write the proof, and return its row with the program's verdict: the statement and its warnings, or the reason."""
    proof.write_bytes(case.proof)
    home = proof.with_suffix(".home")
    arguments = ["verify", str(proof), "--model", str(case.registration), *["--sampled"] * case.options.get("drawn", False)]
    arguments += [f"--{name}={case.options[name]}" for name in ("temperature", "seed", "sequence", "key") if name in case.options]
    arguments += [f"--allow={code}" for code in (*PROOF_WARNINGS, *FILE_WARNINGS)]
    found = run(program, arguments, home)
    if case.options.get("weights_checked"):
        (home / "checked").mkdir(parents=True)
        (home / "checked" / found["model_id"]).touch()
        found = run(program, arguments, home)
    verdict = {"reason": found["reason"]}
    if found["accepted"]:
        # The program also warns about tokenizer files, which the packages do not read.
        pairs = zip(found["warning_codes"], found["warnings"], strict=True)
        warnings = {code: warning for code, warning in pairs if code in PROOF_WARNINGS}
        verdict = {key: found[key] for key in KEYS} | {"scored": []}
        verdict |= {"derivation": found["derivation"]} if found["derivation"] else {}
        verdict |= {"warnings": list(warnings.values()), "warning_codes": list(warnings)}
    files = {"registration": str(case.registration), "proof": str(proof)}
    return {"name": case.name, **files, "options": case.options, "verdict": verdict}


def main(program: str, folder: Path, proofs: list[Path]) -> None:
    """Write the files and `table.json`."""
    table = [*damage_cases(program, folder, proofs), *option_cases(), *compressed_cases()]
    table += [newer_registration(folder), oversized_registration(program, folder)]
    files = [folder / f"{number:03}.obk" for number in range(len(table))]
    with ThreadPoolExecutor(2) as pool:
        rows = list(pool.map(lambda case, file: row(program, case, file), table, files))
    accepted = sum("reason" not in row["verdict"] for row in rows)
    print(f"{len(rows)} proofs, {accepted} of them accepted by {program}")
    if rejected := [row for row in rows if row["name"].endswith(", whole") and "reason" in row["verdict"]]:
        sys.exit(f"undamaged proofs were rejected: {rejected}")
    if not 0 < accepted < len(rows):
        sys.exit("the table needs both accepted and rejected proofs")
    (folder / "table.json").write_text(json.dumps(rows, indent=1))


def registration_of(proof: Path) -> Path:
    """Return the registration next to a proof, or that of the golden model named by the proof's file name."""
    beside = proof.parent / "registered.obr"
    golden = proof.parent.parent / "home" / "models" / proof.name.split("-")[0] / "registered.obr"
    found = next((path for path in (beside, golden) if path.is_file()), None)
    return found or sys.exit(f"there is no registered.obr beside {proof}")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), [Path(argument).resolve() for argument in sys.argv[3:]])
