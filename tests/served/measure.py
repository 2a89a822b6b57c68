"""Measures served answers of SmolLM2-135M-Instruct: python3 tests/served/measure.py OBELYSK.

The files next to this one have greedy replies of llama.cpp with F16, Q8_0 and Q4_K_M weights; those of q4-256.jsonl
have 256 tokens. float32.json has the log-probabilities of the F16 replies' tokens under a float32 forward pass.
The model must be registered as `smollm2`.
"""

import argparse
import json
import resource
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
TOLERANCES = [0.25, 0.5, 1.0]
# An ordinary word of the vocabulary, which replaces the token in the middle of a reply.
ARBITRARY_TOKEN = 20_000
Json = dict[str, Any]


def read_replies(engine: str) -> list[Json]:
    return [json.loads(line) for line in (HERE / f"{engine}.jsonl").read_text(encoding="utf-8").splitlines()]


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Cli:
    """Runs commands on the model, with their files in a temporary folder."""

    def __init__(self, program: str, folder: Path) -> None:
        self.program = program
        self.batch = folder / "batch.jsonl"
        self.proof = str(folder / "proof.obk")

    def run(self, *arguments: str) -> Json:
        started = children_cpu_seconds()
        command = [self.program, *arguments, "--model", "smollm2", "--json"]
        result: Json = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)
        if "error" in result:
            raise SystemExit(result["error"])
        return result | {"command_core_seconds": children_cpu_seconds() - started}

    def on_batch(self, command: str, requests: list[Json], *arguments: str) -> Json:
        self.batch.write_text("".join(json.dumps(request) + "\n" for request in requests), encoding="utf-8")
        return self.run(command, "--batch", str(self.batch), *arguments)


def print_gaps(name: str, scores: list[Json]) -> None:
    tokens = [token for score in scores for token in score["tokens"]]
    least = [score["least_tolerance"] for score in scores if score["least_tolerance"] is not None]
    passing = ", ".join(f"{sum(needed <= limit for needed in least)} at {limit}" for limit in TOLERANCES)
    inexact = sum(token["id"] != token["choice"] for token in tokens)
    gaps = [token["gap"] for token in tokens]
    print(f"{name}: {inexact} of {len(tokens)} tokens inexact, mean gap {statistics.mean(gaps):.5f}, largest {max(gaps):.3f}")
    print(f"  of {len(scores)} replies pass: {passing}", flush=True)


def measure_gaps(cli: Cli) -> None:
    scores = {engine: cli.on_batch("score", read_replies(engine))["scores"] for engine in ["f16", "q8", "q4", "q4-256"]}
    for engine, engine_scores in scores.items():
        print_gaps(engine, engine_scores)
    changed = read_replies("f16")[:4]
    for reply in changed:
        reply["completion_ids"][len(reply["completion_ids"]) // 2] = ARBITRARY_TOKEN
    print_gaps("f16 with an arbitrary token", cli.on_batch("score", changed)["scores"])
    reference = json.loads((HERE / "float32.json").read_text(encoding="utf-8"))
    measured = [token["logprob"] for score in scores["f16"] for token in score["tokens"]]
    errors = [abs(found - expected) for found, expected in zip(measured, reference, strict=True)]
    print(f"log-probabilities differ from float32 by {statistics.mean(errors):.4f} on average, and by at most {max(errors):.3f}")


def measure_proofs(cli: Cli, count: int) -> None:
    served = read_replies("q8")[:count]
    own = [{"prompt_ids": reply["prompt_ids"], "max_tokens": len(reply["completion_ids"])} for reply in served]
    runs = [
        ("own", own, ["--ignore-eos"]),
        ("served", served, []),
        ("served, with log-probabilities", served, ["--logprobs", "5"]),
    ]
    for name, requests, arguments in runs:
        proved = cli.on_batch("prove", requests, "--out", cli.proof, *arguments)
        verdict = cli.run("verify", cli.proof, "--tolerance", "1")
        print(
            f"{name}: {proved['core_seconds']:.1f} core-seconds to prove, {proved['command_core_seconds']:.1f} in all, "
            f"{proved['proof_bytes']} bytes; accepted at tolerance 1: {verdict['accepted']}, in {verdict['seconds']:.2f} s",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("obelysk", help="the program")
    parser.add_argument("--prove", type=int, metavar="N", help="time proofs of N replies, instead of measuring all gaps")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cli = Cli(arguments.obelysk, Path(folder))
        if arguments.prove:
            measure_proofs(cli, arguments.prove)
        else:
            measure_gaps(cli)


if __name__ == "__main__":
    main()
