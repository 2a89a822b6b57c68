#!/usr/bin/env python3
"""Runs the benchmark's own tools on an example entry, without a container or a GPU.

It changes the benchmark's checkout, so use a scratch clone. Run it in that clone's Python environment, with the packages
`blake3`, `pytest` and `tokenizers`. OBELYSK names the binary [default: obelysk].
"""

import argparse
import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import yaml
from cards import ROOT, Document
from entry import EXAMPLE, to_yaml, write
from iproofs.provenance import corpus_digest, model_digest

# The benchmark runs only a test system without a container, so the session is that of a copy of this kind.
TRIAL: Final = replace(EXAMPLE, name="obelysk-trial")
PROFILE: Final = "ci-cpu"
# The only folder from which the benchmark takes texts for prompts without a download.
CORPUS: Final = Path("harness/tests/fixtures/prompts")
MODEL_CHANGE: Final = "one int16 weight of the first layer's first matrix, by 1 towards zero"


def run(program: str, *arguments: str | Path) -> None:
    """Runs a Python program of this environment, and exits if it fails."""
    print(f"$ {program} {' '.join(map(str, arguments))}", flush=True)
    if subprocess.run([Path(sys.executable).with_name(program), *arguments], check=False).returncode:
        sys.exit(f"rehearse: {program} {arguments[0]} failed")


@contextlib.contextmanager
def edit(path: str, source: str | None = None) -> Iterator[Document]:
    """Changes a YAML file, or writes a changed copy of `source`."""
    document = yaml.safe_load(Path(source or path).read_text(encoding="utf-8"))
    yield document
    Path(path).write_text(to_yaml(document), encoding="utf-8")


def validate() -> None:
    """Adds the example entry as the benchmark's maintainers would, and checks its files."""
    folder = write(EXAMPLE, Path("systems"))
    workload_file = f"workloads/{EXAMPLE.workload}.yaml"
    with edit(workload_file) as workload:
        workload["systems"] = sorted({*workload["systems"], EXAMPLE.name})
    with edit("levels/L1.yaml") as level:
        next(rung for rung in level["rungs"] if rung["id"] == EXAMPLE.model)["workloads"][EXAMPLE.name] = EXAMPLE.workload
        level["systems"][EXAMPLE.name] = {"model_change": MODEL_CHANGE}
    run("iproofs", "validate", folder, workload_file, "levels/L1.yaml")
    run("iproofs", "level", "check")
    run("iproofs", "plan", "check", folder / "plan.yaml")
    run("pytest", "--quiet", folder / "tests")


def write_trial(model: Path, tokens: int, requests: int) -> None:
    """Writes the test system, and a workload with the model's files and prompts from the pocket decoder's text."""
    folder = write(TRIAL, Path("systems"))
    shutil.rmtree(folder / "model", ignore_errors=True)
    copy = shutil.copytree(model, folder / "model")
    shutil.copyfile(ROOT / "configs/pocket/eval.txt", CORPUS / "pocket.txt")
    with edit(f"{folder}/system.yaml") as system:
        system |= {"kind": "test", "profile": PROFILE, "workloads": [TRIAL.name]}
    with edit(f"{folder}/plan.yaml") as plan:
        plan["kind"] = "test"
        plan["time_limits_s"][PROFILE] = plan["time_limits_s"]["prover-h200-hosted"]
    with edit("levels/L1.yaml") as level:
        level["systems"][TRIAL.name] = {"model_change": MODEL_CHANGE}
    with edit(f"workloads/{TRIAL.name}.yaml", source="workloads/fake-tiny-ci.yaml") as workload:
        workload |= {"id": TRIAL.name, "systems": [TRIAL.name], "phase": "both"}
        workload["precision"] = {"served": "float", "proved": "int16"}
        workload["model"]["source"]["path"] = copy.as_posix()
        workload["model"]["digest"] = model_digest(copy)
        workload["model"]["vocab_size"] = yaml.safe_load((copy / "config.json").read_bytes())["vocab_size"]
        workload["model"]["files"] = [
            {"path": path.name, "sha256": hashlib.sha256(path.read_bytes()).hexdigest(), "bytes": path.stat().st_size}
            for path in sorted(copy.iterdir())
        ]
        workload["prompts"]["corpus_digest"] = corpus_digest({path.stem: path for path in CORPUS.glob("*.txt")})
        workload["prompts"] |= {"count": requests, "length_rule": {"prompt_tokens": tokens}}
        workload["shape"] = {"prompt_tokens": tokens, "output_tokens": tokens, "context_window": 2 * tokens}
        workload["shape"] |= {"batch_size": 1, "batches_per_session": requests}


def main() -> None:
    """Validates the entry or, given a model, runs a session and its controls on the CPU."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("benchmark", type=Path, help="a scratch clone of the benchmark")
    parser.add_argument("--model", type=Path, help="a published model's folder, to run a session and its controls with")
    parser.add_argument("--tokens", type=int, default=8, help="tokens of each prompt and of each reply [default: 8]")
    parser.add_argument("--requests", type=int, default=2, help="requests of the session [default: 2]")
    arguments = parser.parse_args()
    model = arguments.model and arguments.model.resolve()
    os.chdir(arguments.benchmark)
    if model is None:
        validate()
        return
    write_trial(model, arguments.tokens, arguments.requests)
    shutil.rmtree("trial-results", ignore_errors=True)
    os.environ |= {"OBELYSK_DEVICE": "cpu", "OBELYSK_COMMIT": TRIAL.commit, "IPROOFS_CACHE": str(Path("trial-cache").resolve())}
    common = ["--system", TRIAL.name, "--profile", PROFILE, "--in-process", "--results", "trial-results"]
    run("iproofs", "controls", *common, "--prepare-perturbed", TRIAL.name, "--level", "L1")
    # A run outside the level looks for the changed weights under the release v0.1.
    Path("trial-results/v1.0").rename("trial-results/v0.1")
    run("iproofs", "run", *common, "--workload", TRIAL.name, "--repetitions", "1", "--control-suite")
    # A run also completes if the verifier rejects a proof or accepts a changed input.
    (controls,) = Path("trial-results").rglob("controls.json")
    outcomes = {control["id"]: control["outcome"] for control in json.loads(controls.read_bytes())["controls"]}
    print(f"controls: {outcomes}")
    if set(outcomes.values()) != {"rejected"}:
        sys.exit(f"rehearse: not every control was rejected; see {controls.resolve()}")


if __name__ == "__main__":
    main()
