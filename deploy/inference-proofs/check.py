#!/usr/bin/env python3
"""Runs the benchmark's six checks and its tampering controls against the adapter, without a container.

Usage: check.py [--model FOLDER] [--requests FILE] [--tokens N] [--sessions N] [--each N] [--hidden] [--security BITS]

By default the pocket decoder answers six short requests, and then a tiny model with the layout of Llama 3.1 8B answers two
with hidden weights. OBELYSK names the binary [default: obelysk]. The requests file, as written by replies.py, has one JSON
object per line with the token ids of a "prompt" and of the replies of the "original" model and a "damaged" copy. Exits with 1
at the first failed check.
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import tiny_llama
from adapter import COUNTER_FILES, SECURITY_LEVELS, Configuration

HERE: Final = Path(__file__).resolve().parent
POCKET: Final = HERE.parent.parent / "configs" / "pocket"
# Number of lines kept from the pocket decoder's calibration and evaluation texts, to keep registration fast.
LINES: Final = 12
# Number of trials of each control that tampers at a random position.
TRIALS: Final = 3
# Timeout of one adapter call. Committing to a large model can take 90 minutes.
TIMEOUT_S: Final = 5400
# More proofs than any registration of hidden weights allows.
TOO_MANY_PROOFS: Final = 10_000
# File extensions of published, quantised and encoded weights.
WEIGHTS: Final = (".safetensors", ".obw", ".obt", ".bin")

Document = dict[str, Any]


class CheckFailed(Exception):
    """A check failed."""


def require(condition: bool, message: str) -> None:
    """Raises CheckFailed unless the condition is true."""
    if not condition:
        raise CheckFailed(message)


@dataclass(frozen=True)
class Commitment:
    """The trusted result of `commit` (never taken from the prover), and the location of the prover's files."""

    id: str
    registration: Path
    io: Path
    prover_files: tuple[str, ...]

    def file_versions(self) -> list[int]:
        """Returns when each prover file was last written or replaced."""
        return [(self.io / Path(path).relative_to("/io")).stat().st_ctime_ns for path in self.prover_files]

    def copy(self, io: Path) -> "Commitment":
        """Copies the prover's state to another job, as the benchmark does for controls and restored setups."""
        shutil.copytree(self.io / "state", io / "state")
        return replace(self, io=io)


@dataclass(frozen=True)
class Claim:
    """A proof, and the statement that it is claimed to prove."""

    commitment: Commitment
    request: Sequence[int]
    output: Sequence[int]
    proof: Path


class Harness:
    """Calls the adapter as the benchmark does, with a separate folder for each job."""

    def __init__(self, work_dir: Path, shape: Document, configuration: Configuration) -> None:
        self.work_dir, self.shape, self.configuration, self.jobs = work_dir, shape, configuration, 0
        self.environment = {"OBELYSK_COMMIT": "0" * 40, **os.environ, **configuration.environment()}

    def job(self) -> Path:
        """Creates a folder that serves as /io."""
        self.jobs += 1
        folder = self.work_dir / f"io-{self.jobs}"
        folder.mkdir()
        return folder

    def call(self, io: Path, models: Path | None, name: str, fields: Document, tracer: Sequence[str] = ()) -> Document:
        """Calls the adapter once and returns its output file."""
        common = {"schema": "adapter-job/1", "contract": "adapter/1", "subcommand": name, "run_id": "2026-01-01-obelysk-1"}
        workload = {"workload": {"id": "l1-gpt2-p512-o512", "version": 1}, "shape": self.shape, "control": False}
        (io / "job.json").write_text(json.dumps(common | workload | fields), encoding="utf-8")
        command = [*tracer, sys.executable, str(HERE / "adapter.py"), name, "/io/job.json", "/io/out.json"]
        # Without models, point /models at a folder that does not exist.
        environment = self.environment | {"IPROOFS_IO": str(io), "IPROOFS_MODELS": str(models or io / "none")}
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        require(ran.returncode == 0, f"`{name}` ended with {ran.returncode}: {ran.stderr}")
        out: Document = json.loads((io / "out.json").read_text(encoding="utf-8"))
        named = (out["schema"], out["contract"], out["subcommand"])
        require(named == ("adapter-out/1", "adapter/1", name), f"`{name}` wrote an out file of {named}")
        return out

    def expect_refused(self, call: Callable[[], object], cause: str) -> None:
        """Requires a call of the adapter to fail with a message that names the cause."""
        try:
            call()
        except CheckFailed as failure:
            require(cause in str(failure) and "Traceback" not in str(failure), f"expected `{cause}`, but {failure}")
        else:
            raise CheckFailed(f"expected `{cause}`, but the call succeeded")

    def commit(self, io: Path, models: Path) -> Commitment:
        """Commits to a model."""
        out = self.call(io, models, "commit", {"model_dir": "/models"})
        (file,) = out["verifier_files"]
        saved = self.work_dir / f"{io.name}-registered.obr"
        shutil.copyfile(io / Path(file).relative_to("/io"), saved)
        for path in out["prover_files"]:
            (io / Path(path).relative_to("/io")).chmod(0o444)
        return Commitment(out["commitment_id"], saved, io, tuple(out["prover_files"]))

    def prove(self, models: Path, commitment: Commitment, prompts: Sequence[Sequence[int]]) -> list[Claim]:
        """Proves the prompts in one batch, and moves the proofs out of the prover's folder."""
        io = commitment.io
        (io / "prompts.jsonl").write_text("".join(f"{json.dumps(list(prompt))}\n" for prompt in prompts), encoding="utf-8")
        batch = {"prompts_file": "/io/prompts.jsonl", "batch_size": len(prompts), "batches": 1, "model_dir": "/models"}
        files = {"commitment_id": commitment.id, "prover_files": commitment.prover_files}
        before = commitment.file_versions()
        out = self.call(io, models, "prove", batch | files)
        require(commitment.file_versions() == before, "`prove` rewrote a prover file, which the benchmark mounts read-only")
        saved = (io / "proofs").rename(self.job() / "proofs")
        released = {folder.name: sorted(part.name for part in folder.iterdir()) for folder in saved.iterdir()}
        listed = {proof["proof_id"]: sorted(proof["parts"]) for proof in out["proofs"]}
        require(released == listed, f"proofs released: {released}; listed: {listed}")
        require([proof["request_index"] for proof in out["proofs"]] == list(range(len(prompts))), "a request has no proof")
        pairs = zip(out["proofs"], prompts, strict=True)
        return [Claim(commitment, prompt, proof["claimed_output"], saved / proof["proof_id"]) for proof, prompt in pairs]

    def verify(self, claim: Claim, tracer: Sequence[str] = ()) -> str:
        """Verifies a claim in a folder that contains only the registration and the proof."""
        io = self.job()
        (io / "verifier").mkdir()
        shutil.copyfile(claim.commitment.registration, io / "verifier" / "registered.obr")
        shutil.copytree(claim.proof, io / "proof")
        fields = {
            "commitment_id": claim.commitment.id,
            "verifier_files": ["/io/verifier/registered.obr"],
            "proof_dir": "/io/proof",
        }
        statement = {"request": list(claim.request), "claimed_output": list(claim.output)}
        verdict: str = self.call(io, None, "verify", fields | statement, tracer)["verdict"]
        return verdict

    def expect_rejected(self, what: str, claim: Claim, verdicts: Sequence[str] = ("reject",)) -> None:
        """Requires the verifier to reject a claim."""
        verdict = self.verify(claim)
        require(verdict in verdicts, f"{what}: `{verdict}`")

    def damaged(self, claim: Claim, change: Callable[[bytes], bytes | None]) -> Claim:
        """Returns the claim with its proof file changed, or removed if `change` returns None."""
        folder = self.job()
        for part in claim.proof.iterdir():
            if (data := change(part.read_bytes())) is not None:
                (folder / part.name).write_bytes(data)
        return replace(claim, proof=folder)


def changed(ids: Sequence[int], at: int, vocabulary: int) -> list[int]:
    """Returns the ids with the token at index `at` changed."""
    return [(token + 1) % vocabulary if index == at else token for index, token in enumerate(ids)]


def check_run(harness: Harness, models: Path, prompts: list[list[int]], sessions: int) -> list[Claim]:
    """Runs cold-start sessions and checks that every request gets an accepted proof."""
    claims: list[Claim] = []
    each = len(prompts) // sessions
    for session in range(sessions):
        io, started = harness.job(), time.monotonic()
        harness.call(io, models, "setup", {})
        commitment = harness.commit(io, models)
        committed = time.monotonic()
        proved = harness.prove(models, commitment, prompts[session * each : (session + 1) * each])
        took = (committed - started, (time.monotonic() - committed) / each)
        for claim in proved:
            require(len(claim.output) == harness.shape["output_tokens"], f"a reply of {len(claim.output)} tokens")
            require(harness.verify(claim) == "accept", "an honest proof is rejected")
        size = sum(part.stat().st_size for claim in proved for part in claim.proof.iterdir()) / each / 1e6
        print(f"  session {session + 1}: commit {took[0]:.1f} s, {took[1]:.1f} s and {size:.2f} MB a reply", flush=True)
        claims += proved
    # Hidden weights are masked anew in each session.
    ids, expected = {claim.commitment.id for claim in claims}, sessions if harness.configuration.hidden else 1
    require(len(ids) == expected, f"{sessions} sessions have {len(ids)} commitments; expected {expected}")
    logged = [json.loads(line)["argv"] for line in (io / "commands.jsonl").read_text(encoding="utf-8").splitlines()]
    for option in (["--for", "small-proofs"], ["--mode", str(harness.configuration.mode)]):
        require(any(argv[at : at + 2] == option for argv in logged for at in range(len(argv))), f"no logged command has {option}")
    return claims


def check_model(harness: Harness, models: Path, honest: Claim) -> None:
    """Checks that changing one weight changes the commitment, and that proofs do not transfer between the two."""
    io = harness.job()
    fields = {"change": "one step", "model_dir": "/models", "out_dir": "/io/perturbed"}
    record = harness.call(io, models, "perturb", fields)["perturbation"]
    require(record["old"] != record["new"] and record["digest_w"] != record["digest_w_prime"], f"nothing was changed: {record}")
    changed_model = io / "perturbed"
    other = harness.commit(harness.job(), changed_model)
    require(other.id != honest.commitment.id, "the changed model has the same commitment")
    harness.expect_rejected("an honest proof under the changed commitment", replace(honest, commitment=other))
    swapped = replace(honest.commitment, id=other.id)
    harness.expect_rejected("an honest proof under the changed id alone", replace(honest, commitment=swapped))
    (proved,) = harness.prove(changed_model, honest.commitment.copy(harness.job()), [honest.request])
    harness.expect_rejected("a proof of the changed model under the honest commitment", proved)
    if harness.configuration.hidden:
        # `prove` masked the changed model anew, so its own commitment is the one that `prove` registered.
        registration = next(proved.commitment.io.rglob("other/registered.obr"))
        shown = [os.environ.get("OBELYSK", "obelysk"), "model", "show", str(registration.parent), "--json"]
        model_id = json.loads(subprocess.run(shown, capture_output=True, timeout=TIMEOUT_S, check=True).stdout)["model_id"]
        other = replace(other, id=model_id, registration=registration)
    # Control: the same proof is accepted under the changed model's own commitment.
    require(harness.verify(replace(proved, commitment=other)) == "accept", "the changed model's own proof is rejected")


def check_state(harness: Harness, models: Path, honest: Claim) -> None:
    """Checks that a restored setup is reused, except with hidden weights, whose count of proofs must not be copied."""
    restored = honest.commitment.copy(harness.job())

    def commit(commitment_id: str = restored.id) -> Document:
        return harness.call(
            restored.io, models, "commit", {"model_dir": "/models", "setup_state": {"commitment_id": commitment_id}}
        )

    if not harness.configuration.hidden:
        require(commit()["commitment_id"] == restored.id, "a restored setup has another commitment")
        harness.expect_refused(lambda: commit("0" * 64), "the state that was restored")
        return
    require(not any(path.endswith(COUNTER_FILES) for path in restored.prover_files), "the count of proofs is a prover file")
    harness.expect_refused(commit, "cannot use a restored setup")
    harness.expect_refused(lambda: harness.prove(models, restored, [honest.request]), "was copied")
    harness.expect_refused(lambda: harness.prove(models, honest.commitment, [honest.request] * TOO_MANY_PROOFS), "proofs left")


def check_reply(harness: Harness, claim: Claim, vocabulary: int, rng: random.Random) -> None:
    """Checks that the proof is rejected if a token of the reply is changed or dropped."""
    last = len(claim.output) - 1
    for at in [0, last, *(rng.randrange(1, last) for _ in range(TRIALS))]:
        harness.expect_rejected(f"token {at} of the reply changed", replace(claim, output=changed(claim.output, at, vocabulary)))
    harness.expect_rejected("a reply without its last token", replace(claim, output=claim.output[:-1]))


def check_tampering(harness: Harness, claim: Claim, other: Claim, rng: random.Random) -> None:
    """Checks that swapped and damaged proofs are rejected."""
    harness.expect_rejected("a proof for the request of another", replace(claim, proof=other.proof))
    harness.expect_rejected("a request with the proof and reply of another", replace(other, request=claim.request))
    damage = ("reject", "invalid_call")
    harness.expect_rejected("half a proof", harness.damaged(claim, lambda data: data[: len(data) // 2]), damage)
    harness.expect_rejected("a proof without its part", harness.damaged(claim, lambda _: None), damage)
    for _ in range(TRIALS):
        fraction = rng.random()

        def flip(data: bytes, fraction: float = fraction) -> bytes:
            bit = int(fraction * len(data) * 8)
            return data[: bit // 8] + bytes([data[bit // 8] ^ 1 << bit % 8]) + data[bit // 8 + 1 :]

        harness.expect_rejected(f"one bit flipped at {fraction:.6f} of a proof", harness.damaged(claim, flip), damage)


def check_no_weight_file(harness: Harness, claim: Claim) -> str:
    """Checks with strace that verification opens no weight file. All other verifications also run without the model."""
    trace = harness.work_dir / "trace"
    tracer = ["strace", "-f", "-e", "trace=open,openat,openat2", "-o", str(trace)]
    if not shutil.which("strace") or subprocess.run([*tracer, "true"], capture_output=True, check=False).returncode:
        return "no model file was there; SKIPPED the trace: strace is missing or may not trace"
    require(harness.verify(claim, tracer) == "accept", "an honest proof is rejected under a trace")
    opened = {
        line.split('"')[1] for line in trace.read_text(encoding="utf-8").splitlines() if '"' in line and "ENOENT" not in line
    }
    require(any(path.endswith("registered.obr") for path in opened), "the trace does not show the registration being read")
    weights = sorted(path for path in opened if path.endswith(WEIGHTS))
    require(not weights, f"files of a model were opened: {weights}")
    return f"{len(opened)} files opened, none of the model"


def check_fidelity(claims: list[Claim], requests: list[Document]) -> str:
    """Checks that proved replies match the original model's for more tokens than a damaged copy's replies do."""

    def followed(reply: Sequence[int], original: Sequence[int]) -> int:
        pairs = zip(reply, original, strict=False)
        return next((at for at, (ours, theirs) in enumerate(pairs) if ours != theirs), min(len(reply), len(original)))

    if not all("original" in request and "damaged" in request for request in requests):
        return "SKIPPED: the requests have no replies of the original model and of a damaged copy"
    length = len(claims[0].output)
    proved = sum(followed(claim.output, request["original"][:length]) for claim, request in zip(claims, requests, strict=True))
    damaged = sum(followed(request["damaged"][:length], request["original"][:length]) for request in requests)
    require(
        proved > damaged, f"replies follow the original model for {proved} tokens in all, those of the damaged copy for {damaged}"
    )
    return f"{proved / len(claims):.1f} of {length} tokens as the original model, {damaged / len(claims):.1f} by the damaged copy"


def check_llama_layout(harness: Harness, pocket: Path, prompts: list[list[int]]) -> None:
    """Runs one session and the checks of weights and state on a tiny model with the layout of Llama 3.1 8B."""
    models = tiny_llama.write(pocket, harness.work_dir / "model")
    honest = check_run(harness, models, prompts, sessions=1)[0]
    check_model(harness, models, honest)
    check_state(harness, models, honest)


def small_pocket(work_dir: Path) -> Path:
    """Copies the pocket decoder with shortened calibration and evaluation texts."""
    folder = work_dir / "pocket"
    shutil.copytree(POCKET, folder)
    for name in ("calibration.txt", "eval.txt"):
        text = (POCKET / name).read_text(encoding="utf-8")
        (folder / name).write_text("\n".join(text.splitlines()[:LINES]), encoding="utf-8")
    return folder


def run(arguments: argparse.Namespace, work_dir: Path) -> None:
    """Runs all checks in order."""
    models = arguments.model.resolve() if arguments.model else small_pocket(work_dir)
    lines = arguments.requests.read_text(encoding="utf-8").splitlines()
    requests = [json.loads(line) for line in lines][: arguments.sessions * arguments.each]
    require(
        len(requests) == arguments.sessions * arguments.each and arguments.each > 1,
        "need --sessions times --each requests, with --each at least 2",
    )
    config = json.loads((models / "config.json").read_text(encoding="utf-8"))
    prompts = [request["prompt"] for request in requests]
    shape = {"prompt_tokens": len(prompts[0]), "output_tokens": arguments.tokens, "batch_size": arguments.each}
    shape |= {"batches_per_session": 1, "context_window": len(prompts[0]) + arguments.tokens}
    device = os.environ.get("OBELYSK_DEVICE") or "cpu"
    configuration = Configuration(hidden=arguments.hidden, security=arguments.security, device=device)
    harness = Harness(work_dir, shape, configuration)
    seed = int.from_bytes(os.urandom(8), "big")
    rng = random.Random(seed)
    print(f"random seed for tampering: {seed}")
    harness.call(harness.job(), models, "info", {})
    claims = check_run(harness, models, prompts, arguments.sessions)
    print(f"held: run ({len(claims)} replies proved and accepted)", flush=True)
    honest, other = claims[:2]
    for _ in range(TRIALS):
        at = rng.randrange(len(honest.request))
        harness.expect_rejected(
            f"token {at} of the prompt changed", replace(honest, request=changed(honest.request, at, config["vocab_size"]))
        )
    print("held: prompt", flush=True)
    check_reply(harness, honest, config["vocab_size"], rng)
    print("held: reply", flush=True)
    check_tampering(harness, honest, other, rng)
    print("held: exchanged and damaged proofs are rejected", flush=True)
    print(f"held: no weight file ({check_no_weight_file(harness, honest)})", flush=True)
    print(f"held: fidelity ({check_fidelity(claims, requests)})", flush=True)
    check_model(harness, models, honest)
    print("held: model", flush=True)
    check_state(harness, models, honest)
    print("held: restored state", flush=True)
    if not arguments.model:
        folder = work_dir / "llama"
        folder.mkdir()
        check_llama_layout(Harness(folder, shape, replace(configuration, hidden=True)), models, prompts[:2])
        print("held: hidden weights in the layout of Llama 3.1 8B", flush=True)


def main() -> None:
    """Parses the arguments and runs the checks in a temporary folder."""
    parser = argparse.ArgumentParser(description="Runs the benchmark's checks against the adapter.")
    parser.add_argument("--model", type=Path, help="a published model's folder [default: the pocket decoder]")
    parser.add_argument("--requests", type=Path, default=HERE / "pocket.jsonl", help="prompts and reference replies")
    parser.add_argument("--tokens", type=int, default=16, help="tokens per reply")
    parser.add_argument("--sessions", type=int, default=3, help="number of cold-start sessions")
    parser.add_argument("--each", type=int, default=2, help="requests per session")
    parser.add_argument("--hidden", action="store_true", help="hide the weights")
    parser.add_argument("--security", type=int, choices=SECURITY_LEVELS, default=SECURITY_LEVELS[0], help="level in bits")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="inference-proofs-") as work_dir:
        try:
            run(arguments, Path(work_dir))
        except CheckFailed as reason:
            sys.exit(f"FAILED: {reason}")


if __name__ == "__main__":
    main()
