#!/usr/bin/env python3
"""Adapter of Obelysk to the benchmark "Inference Proofs", contract adapter/1.

Usage: adapter.py info|setup|commit|prove|verify|perturb /io/job.json /io/out.json

Each subcommand reads a job, runs `obelysk` and writes the result. Verdicts come from the exit code of `obelysk verify`; the
adapter checks no proof itself. It exits with 0 if the task ran, whatever the verdict, and otherwise says why on stderr.

Environment:
  OBELYSK                      the binary [default: obelysk]
  IPROOFS_IO, IPROOFS_MODELS   replacements for /io and /models, for running without a container

Set by the image:
  OBELYSK_SYSTEM               the entry's name in the benchmark [default: obelysk]
  OBELYSK_DEVICE               where to register and prove, as for `obelysk prove --device` [default: cpu]
  OBELYSK_WEIGHTS              `public` or `hidden` [default: public]
  OBELYSK_SECURITY             the security level, in bits [default: 100]
  OBELYSK_COMMIT               the commit that the binary was built from
  IPROOFS_ADAPTER_COMMIT       the commit of this file in the benchmark's repository
  IPROOFS_ADAPTER_DIRTY        `false` if this file is unchanged from that commit
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final, NoReturn

import weights

Document = dict[str, Any]

CONTRACT: Final = "adapter/1"
WORKLOADS: Final = ["l1-gpt2-p512-o512", "l1-l31-8b-p512-o512"]
# The benchmark's only profile for provers. Its GPU is charged even if the entry proves on the CPU.
PROFILE: Final = "prover-h200-hosted"
# The security levels on offer, in bits. The first is the default of `obelysk model register`.
SECURITY_LEVELS: Final = (100, 110, 128)
# Allowed root folders of a job's paths, and the environment variable that relocates each.
ROOTS: Final = {"io": "IPROOFS_IO", "models": "IPROOFS_MODELS"}
# The data folder of obelysk. It is not named `home`, because the benchmark redacts paths that look like a user's.
DATA: Final = "/io/state/obelysk"
# Name of the registered model, and the file that lists the digests of its source files.
MODEL: Final = "committed"
SOURCES: Final = "sources.json"
REGISTRATION: Final = "registered.obr"
# With hidden weights, every proof rewrites these files, so they cannot be among the benchmark's read-only prover files.
COUNTER_FILES: Final = ("proofs.count", "proofs.lock")
# The benchmark allows proofs in several parts; ours have one.
PART: Final = "proof.obk"
# Verdict for each exit code of `obelysk verify`. Any other code is a failure.
VERDICTS: Final = {0: "accept", 1: "reject", 2: "invalid_call"}
# Maximum length of `raw_last_line` in the output file, in bytes.
LAST_LINE_BYTES: Final = 4096
# List of everything that the image build downloaded.
INPUTS: Final = Path("/opt/iproofs/inputs.json")


def fail(reason: str) -> NoReturn:
    """Exits with an error, because the task could not be run."""
    raise SystemExit(f"adapter: {reason}")


@dataclass(frozen=True)
class Configuration:
    """How an entry registers and proves."""

    hidden: bool = False
    security: int = SECURITY_LEVELS[0]
    device: str = "cpu"

    @classmethod
    def from_environment(cls) -> "Configuration":
        """Reads the configuration that the image set. Exits on an unknown value, which would misreport the entry."""
        visibility = os.environ.get("OBELYSK_WEIGHTS", "public")
        if visibility not in ("public", "hidden"):
            fail(f"OBELYSK_WEIGHTS is `{visibility}`; expected `public` or `hidden`")
        levels = [str(level) for level in SECURITY_LEVELS]
        security = os.environ.get("OBELYSK_SECURITY", levels[0])
        if security not in levels:
            fail(f"OBELYSK_SECURITY is `{security}`; expected one of {', '.join(levels)}")
        return cls(hidden=visibility == "hidden", security=int(security), device=os.environ.get("OBELYSK_DEVICE") or "cpu")

    def environment(self) -> dict[str, str]:
        """Returns the variables that select this configuration."""
        visibility = "hidden" if self.hidden else "public"
        return {"OBELYSK_WEIGHTS": visibility, "OBELYSK_SECURITY": str(self.security), "OBELYSK_DEVICE": self.device}

    @property
    def mode(self) -> int:
        """The proof mode with the smallest proofs."""
        return 2

    def register_options(self) -> list[str]:
        """Returns the options of `obelysk model register`."""
        level = [] if self.security == SECURITY_LEVELS[0] else ["--security", str(self.security)]
        return [*(["--hidden"] if self.hidden else []), "--for", "small-proofs", *level, "--device", self.device]

    def prove_options(self) -> list[str]:
        """Returns the options of `obelysk prove`."""
        return ["--mode", str(self.mode), "--device", self.device]


def local_path(path: str) -> Path:
    """Maps a job's path to a local path. Paths outside /io and /models are rejected."""
    pure = PurePosixPath(path)
    root = pure.parts[1] if pure.is_absolute() and len(pure.parts) > 1 else ""
    if root not in ROOTS or ".." in pure.parts:
        fail(f"{path} is not below /io or /models")
    return Path(os.environ.get(ROOTS[root], f"/{root}")).joinpath(*pure.parts[2:])


def job_path(path: Path) -> str:
    """Maps a local path below /io to the form used in jobs."""
    return f"/io/{path.relative_to(local_path('/io')).as_posix()}"


def call(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs obelysk, and logs the command line as the contract requires."""
    program = os.environ.get("OBELYSK", "obelysk")
    command = [program, "--home", str(local_path(DATA)), *map(str, arguments)]
    started = time.monotonic_ns()
    try:
        ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except OSError as error:
        fail(f"cannot run {program}: {error}")
    line = {"argv": command, "cwd": str(Path.cwd()), "started_mono_ns": started, "exit_code": ran.returncode}
    with local_path("/io/commands.jsonl").open("a", encoding="utf-8") as log:
        log.write(json.dumps(line) + "\n")
    sys.stderr.write(ran.stderr)
    return ran


def run_json(*arguments: str | Path) -> Document:
    """Runs obelysk with `--json` and returns its result. Exits if the command fails."""
    ran = call(*arguments, "--json")
    if ran.returncode != 0:
        fail(f"`obelysk {arguments[0]}` ended with {ran.returncode}: {last_line(ran)}")
    document: Document = json.loads(ran.stdout)
    return document


def last_line(ran: subprocess.CompletedProcess[str]) -> str:
    """Returns the last line of stdout or, if that is empty, of stderr."""
    lines = [line for text in (ran.stderr, ran.stdout) for line in text.splitlines() if line.strip()]
    return (lines or [""])[-1].encode()[:LAST_LINE_BYTES].decode(errors="ignore")


def info(_job: Document) -> Document:
    """Describes this image to the benchmark."""
    commit = os.environ.get("OBELYSK_COMMIT", "")
    if not re.fullmatch("[0-9a-f]{40}", commit):
        fail("OBELYSK_COMMIT must be the commit that obelysk was built from, all 40 digits: build the image from entry.py")
    out: Document = {
        "system": os.environ.get("OBELYSK_SYSTEM", "obelysk"),
        "upstream_commit": commit,
        "image_inputs": json.loads(INPUTS.read_text(encoding="utf-8"))["inputs"] if INPUTS.is_file() else [],
        "workloads": WORKLOADS,
        "profile": PROFILE,
        "contract_versions": [CONTRACT],
        "optional_subcommands": ["perturb"],
    }
    if adapter := os.environ.get("IPROOFS_ADAPTER_COMMIT"):
        dirty = os.environ.get("IPROOFS_ADAPTER_DIRTY", "true") != "false"
        out |= {"adapter_commit": adapter, "adapter_dirty": dirty}
    return out


def setup(_job: Document) -> Document:
    """Checks that the binary runs. There is no model-independent setup."""
    if (ran := call("--version")).returncode != 0:
        fail(f"obelysk failed to run: {last_line(ran)}")
    return {"ready": True, "log_files": []}


def sources(folder: Path, pattern: str = "*") -> dict[str, str]:
    """Returns the SHA-256 digest of each file of a model whose name matches the pattern."""
    files = sorted(path for path in folder.rglob(pattern) if path.is_file())
    found = {}
    for path in files:
        with path.open("rb") as file:
            found[path.relative_to(folder).as_posix()] = hashlib.file_digest(file, "sha256").hexdigest()
    return found


def register(models: Path, name: str) -> tuple[str, Path]:
    """Quantises and commits to the weights in a folder, and returns the model's id and folder."""
    options = Configuration.from_environment().register_options()
    result = run_json("model", "register", models, "--name", name, "--replace", *options)
    folder = Path(result["folder"])
    (folder / SOURCES).write_text(json.dumps(sources(models)), encoding="utf-8")
    return result["model_id"], folder


def check_registration(shown: Document, configuration: Configuration) -> None:
    """Exits unless a registration, as `obelysk model show` describes it, has the properties that the entry claims."""
    bits = shown["joint_security_bits" if configuration.mode == 2 else "security_bits"]
    if bits < configuration.security:
        fail(f"the registration has {bits:.1f} bits of security, but the entry claims {configuration.security}")
    if not shown["one_answer"]:
        fail("the registration does not guarantee one answer per prompt, as the entry claims: use a decoder with int16 weights")


def commit(job: Document) -> Document:
    """Registers the model. Its id is the commitment; a verifier needs only the small registration file."""
    configuration = Configuration.from_environment()
    restored = job.get("setup_state")
    if restored is None:
        register(local_path(job["model_dir"]), MODEL)
    elif configuration.hidden:
        fail(
            "hidden weights cannot use a restored setup: each session would count its proofs separately, and together they "
            "could leak the weights. Let every session run its own `commit`"
        )
    shown = run_json("model", "show", MODEL, "--tokens", str(job["shape"]["context_window"]))
    model_id, folder = shown["model_id"], Path(shown["folder"])
    if restored is not None and model_id != restored["commitment_id"]:
        fail(f"the state that was restored commits to {model_id}, not to {restored['commitment_id']}")
    check_registration(shown, configuration)
    files = sorted(path for path in folder.iterdir() if path.is_file() and path.name not in COUNTER_FILES)
    registration = folder / REGISTRATION
    return {
        "commitment_id": model_id,
        "verifier_files": [job_path(registration)],
        "prover_files": [job_path(path) for path in files],
        "sizes": {"verifier_bytes": registration.stat().st_size, "prover_bytes": sum(path.stat().st_size for path in files)},
    }


def find_file(files: Sequence[str], name: str) -> Path:
    """Returns the one file in `files` that has this name."""
    found = [path for path in files if PurePosixPath(path).name == name]
    if len(found) != 1:
        fail(f"expected one file named {name} in the commitment, found {len(found)}")
    return local_path(found[0])


def check_proofs_left(model: Path, count: int) -> None:
    """Exits unless hidden weights allow `count` more proofs. Renewing the registration would change the commitment."""
    left = run_json("model", "show", model)["proofs_left"]
    # An unusable counter gives no number, and `obelysk prove` then names the cause.
    if left is not None and left < count:
        fail(f"{count} requests are to be proved, but this registration of hidden weights has {left} proofs left")


def prove(job: Document) -> Document:
    """Completes and proves each request separately, publishing each proof as soon as it is finished."""
    lines = local_path(job["prompts_file"]).read_text(encoding="utf-8").splitlines()
    requests: list[list[int]] = [json.loads(line) for line in lines if line.strip()]
    count = job["batch_size"] * job["batches"]
    if len(requests) < count:
        fail(f"{count} requests are to be proved, {job['prompts_file']} has {len(requests)}")
    model, warnings = find_file(job["prover_files"], REGISTRATION).parent, []
    models = local_path(job["model_dir"])
    if json.loads((model / SOURCES).read_text(encoding="utf-8")) != sources(models):
        # Always prove the weights in /models. The verifier decides whether they match the commitment.
        model_id, model = register(models, "other")
        warnings.append(f"the weights are not those of the commitment: proofs are of model {model_id}")
    if Configuration.from_environment().hidden:
        check_proofs_left(model, count)
    phases: dict[str, float] = {}
    proofs = [prove_one(at, request, model, job["shape"]["output_tokens"], phases) for at, request in enumerate(requests[:count])]
    return {"proofs": proofs, "warnings": warnings, "phases": [{"name": name, "seconds": s} for name, s in phases.items()]}


def prove_one(at: int, request: list[int], model: Path, tokens: int, phases: dict[str, float]) -> Document:
    """Proves one request in a temporary folder, which is renamed once the proof is complete."""
    proof_id = f"req-{at}"
    folder = local_path("/io/proofs") / f".tmp-{proof_id}"
    folder.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as scratch:
        prompt = write_ids(scratch, "prompt", request)
        choice = ["--ignore-eos", "--max-tokens", str(tokens), *Configuration.from_environment().prove_options()]
        result = run_json("prove", "--model", model, "--batch", prompt, *choice, "--out", folder / PART)
    # Only its owner can read a new proof, and the benchmark may collect it as another user.
    (folder / PART).chmod(0o644)
    for phase in result["phases"]:
        name = re.sub("[^a-z0-9_]", "_", phase["name"].lower())
        phases[name] = phases.get(name, 0.0) + phase["seconds"]
    folder.rename(folder.with_name(proof_id))
    reply = result["ids"][result["sequences"][0][0] :]
    return {"proof_id": proof_id, "request_index": at, "parts": [PART], "claimed_output": reply}


def write_ids(folder: str, name: str, ids: list[int]) -> Path:
    """Writes token ids to a file in the format that obelysk reads."""
    path = Path(folder) / name
    path.write_text(json.dumps(ids) + "\n", encoding="utf-8")
    return path


def verify(job: Document) -> Document:
    """Verifies a proof against the job's commitment, request and output, using only the registration."""
    registration = find_file(job["verifier_files"], REGISTRATION)
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as scratch:
        expectations: list[str | Path] = ["--model-id", job["commitment_id"]]
        expectations += ["--prompt-ids", write_ids(scratch, "request", job["request"])]
        expectations += ["--completion-ids", write_ids(scratch, "output", job["claimed_output"])]
        # The benchmark fixes the length of an output, and the commitment that the registration must have.
        expectations += ["--allow", "early_cutoff,unchecked_end,unchecked_files,unchecked_weights"]
        ran = call("verify", local_path(job["proof_dir"]) / PART, "--model", registration, *expectations)
    # The benchmark stores this output, and with it each proof's bits of security.
    sys.stdout.write(ran.stdout)
    if ran.returncode not in VERDICTS:
        fail(f"`obelysk verify` ended with {ran.returncode}, which is no verdict: {last_line(ran)}")
    return {
        "verdict": VERDICTS[ran.returncode],
        "policy": "exact-match",
        "raw_exit_code": ran.returncode,
        "raw_last_line": last_line(ran),
        "seconds": time.monotonic() - started,
    }


def quantised_digest(models: Path) -> str:
    """Quantises a model, and returns a SHA-256 digest of its integer weights."""
    # The container's /tmp is too small for a model.
    with tempfile.TemporaryDirectory(dir=local_path("/io")) as scratch:
        folder = Path(scratch) / "quantised"
        run_json("model", "quantise", models, "--out", folder)
        return hashlib.sha256(json.dumps(sources(folder, "segment-*.bin")).encode()).hexdigest()


def perturb(job: Document) -> Document:
    """Copies the model and changes one weight by one quantisation step."""
    source, copy = local_path(job["model_dir"]), local_path(job["out_dir"])
    change = weights.perturb(source, copy)
    if Configuration.from_environment().hidden:
        # Any two hidden registrations have different ids, so only the integer weights show that the change survived.
        tool = "SHA-256 of the segment files that `obelysk model quantise` writes"
        digest, other = (quantised_digest(folder) for folder in (source, copy))
    else:
        tool = None
        digest, other = (sources(folder, change.file)[change.file] for folder in (source, copy))
    record = {"tensor": change.tensor, "index": change.at, "old": change.old, "new": change.new, "unit": weights.UNIT}
    return {"perturbation": record | {"digest_w": f"sha256:{digest}", "digest_w_prime": f"sha256:{other}", "digest_tool": tool}}


SUBCOMMANDS: Final[dict[str, Callable[[Document], Document]]] = {
    "info": info,
    "setup": setup,
    "commit": commit,
    "prove": prove,
    "verify": verify,
    "perturb": perturb,
}


def main(arguments: Sequence[str]) -> None:
    """Runs one subcommand."""
    if len(arguments) != 3 or arguments[0] not in SUBCOMMANDS:
        fail(f"usage: adapter.py {'|'.join(SUBCOMMANDS)} /io/job.json /io/out.json")
    name, job_file, out_file = arguments
    job: Document = json.loads(local_path(job_file).read_text(encoding="utf-8"))
    if (job.get("contract"), job.get("subcommand")) != (CONTRACT, name):
        fail(f"{job_file} is a {job.get('contract')} job for {job.get('subcommand')}; expected {CONTRACT} for {name}")
    out = {"schema": "adapter-out/1", "contract": CONTRACT, "subcommand": name, "phases": [], "warnings": []}
    out |= SUBCOMMANDS[name](job)
    local_path(out_file).write_text(json.dumps(out, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
