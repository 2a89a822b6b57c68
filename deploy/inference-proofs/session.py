#!/usr/bin/env python3
"""Tests the adapter with a real binary: one session of the pocket decoder on the CPU, without the network.

OBELYSK names the binary [default: obelysk]. Prints `passed: NAME` for each check, and stops at the first that fails.
"""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from adapter import CONTRACT, Document

HERE: Final = Path(__file__).resolve().parent
POCKET: Final = HERE.parent.parent / "configs" / "pocket"
# Number of lines kept from the pocket decoder's calibration and evaluation texts, to keep registration fast.
LINES: Final = 12
# The reply to this prompt reaches the end token early, and the benchmark requires it to go on.
PROMPT: Final = [0, 2, 535]
END_TOKEN: Final = 1
SHAPE: Final = {"output_tokens": 24, "context_window": 64}


def call(io: Path, models: Path, name: str, **fields: object) -> Document:
    """Calls the adapter with `io` as /io and `models` as /models, and returns its output."""
    job = {"contract": CONTRACT, "subcommand": name, "shape": SHAPE, "control": False, "model_dir": "/models", **fields}
    (io / "job.json").write_text(json.dumps(job), encoding="utf-8")
    environment = os.environ | {"IPROOFS_IO": str(io), "IPROOFS_MODELS": str(models), "OBELYSK_DEVICE": "cpu"}
    subprocess.run([sys.executable, "-B", HERE / "adapter.py", name, "/io/job.json", "/io/out.json"], env=environment, check=True)
    out: Document = json.loads((io / "out.json").read_text(encoding="utf-8"))
    return out


def prove(io: Path, models: Path, commitment: Document, prompt: list[int], *, control: bool) -> list[int]:
    """Proves one prompt, puts the proof where `verdict` reads it, and returns the reply."""
    (io / "prompts.jsonl").write_text(json.dumps(prompt), encoding="utf-8")
    fields = {"prompts_file": "/io/prompts.jsonl", "batch_size": 1, "batches": 1, "prover_files": commitment["prover_files"]}
    (proof,) = call(io, models, "prove", control=control, **fields)["proofs"]
    shutil.rmtree(io / "proof", ignore_errors=True)
    (io / "proofs" / proof["proof_id"]).rename(io / "proof")
    reply: list[int] = proof["claimed_output"]
    return reply


def verdict(io: Path, commitment: Document, prompt: list[int], reply: list[int]) -> str:
    """Verifies the last proof in a new folder, which has only that proof and the registration."""
    folder = Path(tempfile.mkdtemp(dir=io.parent))
    shutil.copytree(io / "proof", folder / "proof")
    shutil.copy(io / commitment["verifier_files"][0].removeprefix("/io/"), folder)
    files = {"verifier_files": ["/io/registered.obr"], "proof_dir": "/io/proof", "commitment_id": commitment["commitment_id"]}
    return str(call(folder, folder / "none", "verify", request=prompt, claimed_output=reply, **files)["verdict"])


def check(name: str, passed: bool) -> None:
    """Reports a check, and exits if it failed."""
    if not passed:
        sys.exit(f"FAILED: {name}")
    print(f"passed: {name}", flush=True)


def run(work_dir: Path) -> None:
    """Runs the session, and then changes the prompt, the reply and one weight."""
    models, io = shutil.copytree(POCKET, work_dir / "pocket"), work_dir / "io"
    io.mkdir()
    for text in (models / "calibration.txt", models / "eval.txt"):
        text.write_text("\n".join(text.read_text(encoding="utf-8").splitlines()[:LINES]), encoding="utf-8")
    call(io, models, "setup")
    commitment = call(io, models, "commit")
    restored = call(io, models, "commit", setup_state={"commitment_id": commitment["commitment_id"]})
    check("restored setup", restored == commitment)
    reply = prove(io, models, commitment, PROMPT, control=False)
    check("reply past an end token", END_TOKEN in reply[:-1] and len(reply) == SHAPE["output_tokens"])
    check("honest proof", verdict(io, commitment, PROMPT, reply) == "accept")
    check("changed prompt", verdict(io, commitment, [PROMPT[0] + 1, *PROMPT[1:]], reply) == "reject")
    check("changed reply", verdict(io, commitment, PROMPT, [*reply[:-1], reply[-1] + 1]) == "reject")
    if importlib.util.find_spec("blake3") is None:
        print("SKIPPED: changing a weight needs the Python package blake3")
        return
    call(io, models, "perturb", out_dir="/io/perturbed")
    reply = prove(io, io / "perturbed", commitment, PROMPT, control=True)
    check("changed weight", verdict(io, commitment, PROMPT, reply) == "reject")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="inference-proofs-") as temporary:
        run(Path(temporary))
