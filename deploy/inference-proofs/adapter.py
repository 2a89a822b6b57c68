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
  OBELYSK_WORKLOAD             the workload that it runs [default: l1-gpt2-p512-o512]
  OBELYSK_DEVICE               `cuda:N` or `cpu` [default: cuda:0]
  OBELYSK_SECURITY             the security level, in bits [default: 100]
  OBELYSK_COMMIT               the commit that the binary was built from
  IPROOFS_ADAPTER_COMMIT       the commit of this file in the benchmark's repository
  IPROOFS_ADAPTER_DIRTY        `false` if this file is unchanged from that commit
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final, NoReturn

import weights

Document = dict[str, Any]

CONTRACT: Final = "adapter/1"
DEFAULT_WORKLOAD: Final = "l1-gpt2-p512-o512"
# The benchmark's machine with one H200.
PROFILE: Final = "prover-h200-hosted"
# The security levels on offer, in bits. The first is the default of `obelysk model register`.
SECURITY_LEVELS: Final = (100, 110, 128)
# Allowed root folders of a job's paths, and the environment variable that relocates each.
ROOTS: Final = {"io": "IPROOFS_IO", "models": "IPROOFS_MODELS"}
# The data folder of obelysk. It is not named `home`, because the benchmark redacts paths that look like a user's.
DATA: Final = "/io/state/obelysk"
# Name of the registered model.
MODEL: Final = "committed"
REGISTRATION: Final = "registered.obr"
# The folder for files that hold requests and replies.
SCRATCH: Final = "/io/requests"
# The verifier has no tokenizer and no end tokens, because the benchmark compares token ids and fixes the length of a reply.
ALLOWED_WARNINGS: Final = "unchecked_end,unchecked_files"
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

    security: int = SECURITY_LEVELS[0]
    device: str = "cuda:0"

    @classmethod
    def from_environment(cls) -> "Configuration":
        """Reads the configuration that the image set. Exits on an unknown level, which would misreport the entry."""
        levels = [str(level) for level in SECURITY_LEVELS]
        security = os.environ.get("OBELYSK_SECURITY", levels[0])
        if security not in levels:
            fail(f"OBELYSK_SECURITY is `{security}`; expected one of {', '.join(levels)}")
        return cls(security=int(security), device=os.environ.get("OBELYSK_DEVICE") or cls.device)

    def device_options(self) -> list[str]:
        """Returns the options that select the device. A fallback to the CPU would be timed as the GPU's work, so it is off."""
        return ["--device", self.device, *([] if self.device == "cpu" else ["--gpu-only"])]

    def register_options(self) -> list[str]:
        """Returns the options of `obelysk model register`."""
        level = [] if self.security == SECURITY_LEVELS[0] else ["--security", str(self.security)]
        return [*level, *self.device_options()]


def local_path(path: str) -> Path:
    """Maps a job's path to a local path. Paths outside /io and /models are rejected."""
    pure = PurePosixPath(path)
    root = pure.parts[1] if pure.is_absolute() and len(pure.parts) > 1 else ""
    if root not in ROOTS or ".." in pure.parts:
        fail(f"{path} is not below /io or /models")
    return Path(os.environ.get(ROOTS[root], f"/{root}")).absolute().joinpath(*pure.parts[2:])


def job_path(path: Path) -> str:
    """Maps a local path below /io to the form used in jobs."""
    return f"/io/{path.relative_to(local_path('/io')).as_posix()}"


def call(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs obelysk, and stores its command line and its whole output as the contract requires."""
    program = os.environ.get("OBELYSK", "obelysk")
    command = [program, "--home", local_path(DATA), *arguments]
    io, log = local_path("/io"), local_path("/io/commands.jsonl")
    started = time.monotonic_ns()
    try:
        ran = subprocess.run(command, cwd=io, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except OSError as error:
        fail(f"cannot run {program}: {error}")
    subcommand = sys.argv[1]
    raw = f"{subcommand}-{len(log.read_bytes().splitlines()) if log.exists() else 0:03}-obelysk"
    (io / "raw").mkdir(exist_ok=True)
    (io / "raw" / f"{raw}.out").write_text(ran.stdout, encoding="utf-8")
    (io / "raw" / f"{raw}.err").write_text(ran.stderr, encoding="utf-8")
    line = {
        "argv": [str(argument) for argument in command],
        "cwd": str(io),
        "started_mono_ns": started,
        "exit_code": ran.returncode,
        "raw": raw,
        "env": {},
        "inputs": {},
        "request_args": [at for at, argument in enumerate(command) if belongs_to_request(argument)],
    }
    with log.open("a", encoding="utf-8") as file:
        file.write(json.dumps(line) + "\n")
    return ran


def belongs_to_request(argument: str | Path) -> bool:
    """Returns whether an argument names a request's file. The benchmark leaves those out when it compares sessions."""
    folders = (SCRATCH, "/io/proofs", "/io/proof")
    return isinstance(argument, Path) and any(argument.is_relative_to(local_path(folder)) for folder in folders)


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
        "workloads": [os.environ.get("OBELYSK_WORKLOAD", DEFAULT_WORKLOAD)],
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


def register(models: Path, name: str) -> Path:
    """Quantises and commits to the weights in a folder, and returns the registered model's folder."""
    options = Configuration.from_environment().register_options()
    return Path(run_json("model", "register", models, "--name", name, "--replace", *options)["folder"])


def check_registration(shown: Document, configuration: Configuration) -> None:
    """Exits unless a registration, as `obelysk model show` describes it, has the properties that the entry claims."""
    bits = shown["joint_security_bits"]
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
    shown = run_json("model", "show", MODEL, "--tokens", str(job["shape"]["context_window"]))
    model_id, folder = shown["model_id"], Path(shown["folder"])
    if restored is not None and model_id != restored["commitment_id"]:
        fail(f"the state that was restored commits to {model_id}, not to {restored['commitment_id']}")
    check_registration(shown, configuration)
    files = sorted(path for path in folder.iterdir() if path.is_file())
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


def write_lines(name: str, values: Sequence[object]) -> Path:
    """Writes a file with one JSON value per line, and returns its path."""
    path = local_path(SCRATCH) / name
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{json.dumps(value)}\n" for value in values), encoding="utf-8")
    return path


def mark(name: str) -> None:
    """Tells the benchmark that a phase starts or ends. It times the rename."""
    temporary = local_path("/io/marks") / f".tmp-{name}"
    temporary.parent.mkdir(exist_ok=True)
    temporary.touch()
    temporary.rename(temporary.with_name(name))


def generate(model: Path, prompts: list[list[int]], tokens: int) -> list[list[int]]:
    """Generates all replies in one batch. The benchmark ranks by the time of proving alone, so this is a phase of its own."""
    batch, replies = write_lines("prompts.jsonl", prompts), local_path(SCRATCH) / "replies.jsonl"
    options = ["--ignore-eos", "--max-tokens", str(tokens), *Configuration.from_environment().device_options()]
    mark("generation.start")
    run_json("generate", "--model", model, "--batch", batch, *options, "--ids-out", replies)
    mark("generation.end")
    return [json.loads(line) for line in replies.read_text(encoding="utf-8").splitlines()]


def prove(job: Document) -> Document:
    """Generates the replies, and then proves each separately, releasing each proof as soon as it is finished."""
    lines = local_path(job["prompts_file"]).read_text(encoding="utf-8").splitlines()
    prompts: list[list[int]] = [json.loads(line) for line in lines if line.strip()]
    count = job["batch_size"] * job["batches"]
    if len(prompts) < count:
        fail(f"{count} requests are to be proved, {job['prompts_file']} has {len(prompts)}")
    if job["control"]:
        # A control puts other weights in /models. They are proved, and the verifier decides whether they match the commitment.
        model = register(local_path(job["model_dir"]), "control")
    else:
        model = find_file(job["prover_files"], REGISTRATION).parent
    replies = generate(model, prompts[:count], job["shape"]["output_tokens"])
    return {"proofs": [prove_one(at, model, prompts[at], reply) for at, reply in enumerate(replies)]}


def prove_one(at: int, model: Path, prompt: list[int], reply: list[int]) -> Document:
    """Proves one reply in a temporary folder, which is renamed once the proof is complete."""
    proof_id = f"req-{at}"
    folder = local_path("/io/proofs") / f".tmp-{proof_id}"
    folder.mkdir(parents=True)
    request = write_lines(f"{proof_id}.jsonl", [{"ids": prompt, "completion_ids": reply}])
    options = Configuration.from_environment().device_options()
    run_json("prove", "--model", model, "--batch", request, *options, "--out", folder / PART)
    # Only its owner can read a new proof, and the benchmark may collect it as another user.
    (folder / PART).chmod(0o644)
    folder.rename(folder.with_name(proof_id))
    return {"proof_id": proof_id, "request_index": at, "parts": [PART], "claimed_output": reply}


def verify(job: Document) -> Document:
    """Verifies a proof against the job's commitment, request and output, using only the registration."""
    registration = find_file(job["verifier_files"], REGISTRATION)
    started = time.monotonic()
    expectations: list[str | Path] = ["--model-id", job["commitment_id"]]
    expectations += ["--prompt-ids", write_lines("prompt.jsonl", [job["request"]])]
    expectations += ["--completion-ids", write_lines("reply.jsonl", [job["claimed_output"]])]
    expectations += ["--max-tokens", str(job["shape"]["output_tokens"]), "--allow", ALLOWED_WARNINGS]
    ran = call("verify", local_path(job["proof_dir"]) / PART, "--model", registration, *expectations)
    if ran.returncode not in VERDICTS:
        fail(f"`obelysk verify` ended with {ran.returncode}, which is no verdict: {last_line(ran)}")
    return {
        "verdict": VERDICTS[ran.returncode],
        "policy": "exact-match",
        "raw_exit_code": ran.returncode,
        "raw_last_line": last_line(ran),
        "seconds": time.monotonic() - started,
    }


def perturb(job: Document) -> Document:
    """Quantises the model as `commit` does, and changes one integer weight. `commit` accepts the result in place of floats."""
    copy = local_path(job["out_dir"])
    run_json("model", "quantise", local_path(job["model_dir"]), "--out", copy)
    record = weights.perturb(copy)
    # The benchmark may read the copy as another user.
    for path in [copy, *copy.rglob("*")]:
        path.chmod(0o755 if path.is_dir() else 0o644)
    return {"perturbation": record}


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
