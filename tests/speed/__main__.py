"""Measures the proofs of docs/reference/performance.md with default settings, prints their table and draws their chart.

Several programs take turns on each row, so that a change in the machine's load affects them all.
"""

import argparse
import json
import shutil
import subprocess
from dataclasses import astuple, dataclass
from html import escape
from pathlib import Path
from statistics import median
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
GENERATED_TOKENS = 25
# The options of `obelysk bench layer` for each row with random weights.
LAYERS = {
    "four of its layers, 1,024 tokens": "--shape smollm2 --layers 4 --tokens 1024",
    "one layer of Llama 3 8B, 256 tokens": "--shape llama3-8b --tokens 256",
}
# A model's first proof has no cached codewords.
FIRST_PROOF = "SmolLM2-135M, 64 tokens, first proof"
ANSWERS = {FIRST_PROOF: 64} | {f"SmolLM2-135M, {tokens} tokens": tokens for tokens in (64, 66, 256)}


@dataclass(frozen=True)
class Cost:
    core_seconds: float
    seconds: float
    peak_memory_bytes: float
    proof_bytes: float
    verify_seconds: float

    def cells(self) -> str:
        sizes = f"{self.peak_memory_bytes / 1e9:.1f} | {self.proof_bytes / 1e6:.2f}"
        return f"{self.core_seconds:.1f} | {self.seconds:.1f} | {sizes} | {self.verify_seconds:.2f}"


@dataclass(frozen=True)
class Program:
    binary: Path
    home: Path

    def run(self, line: str) -> Any:
        self.home.mkdir(parents=True, exist_ok=True)
        command = [str(self.binary), "--home", str(self.home), "--json", *line.split()]
        return json.loads(subprocess.run(command, cwd=self.home, stdout=subprocess.PIPE, check=True, timeout=3600).stdout)

    def measure(self, row: str) -> Cost:
        if row in LAYERS:
            result = self.run(f"bench layer --weights int16 {LAYERS[row]}")["models"][0]["rows"][0]
        else:
            # Registering in the same process would count towards the peak of memory.
            if not (self.home / "models/smollm2").exists():
                self.run("model register smollm2")
            codewords = self.home / "models/smollm2/codewords"
            if row == FIRST_PROOF:
                shutil.rmtree(codewords, ignore_errors=True)
            elif codewords.exists() and not any(codewords.iterdir()):
                # A model's second proof writes its codewords, which all later ones read.
                self.run("prove --model smollm2 --ids 1001 --max-tokens 1 --out p.obk")
            prompt = ",".join(str(1001 + position) for position in range(ANSWERS[row] - GENERATED_TOKENS))
            result = self.run(f"prove --model smollm2 --ids {prompt} --max-tokens {GENERATED_TOKENS} --ignore-eos --out p.obk")
            result["verify_seconds"] = self.run("verify p.obk --model smollm2")["seconds"]
        return Cost(*(result[name] for name in Cost.__annotations__))


def chart(costs: dict[str, Cost]) -> str:
    """Draws one bar of CPU time for each row."""
    scale = 330 / max(cost.core_seconds for cost in costs.values())
    height = 54 + 30 * len(costs)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="660" height="{height}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="16" y="26" font-weight="bold">CPU time of one proof, in core-seconds</text>',
    ]
    for index, (row, cost) in enumerate(costs.items()):
        top, width = 44 + 30 * index, round(cost.core_seconds * scale)
        lines += [
            f'<text x="265" y="{top + 15}" text-anchor="end">{escape(row)}</text>',
            f'<rect x="275" y="{top}" width="{width}" height="20" fill="#2563eb"/>',
            f'<text x="{283 + width}" y="{top + 15}">{cost.core_seconds:.1f}</text>',
        ]
    return "\n".join([*lines, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+", type=Path, help="the program, and any others to compare with it")
    parser.add_argument(
        "--runs", type=int, default=3, choices=range(1, 100), metavar="N", help="take the median of this many runs"
    )
    parser.add_argument("--work", type=Path, default=ROOT / "target/speed", help="folder for each program's models")
    parser.add_argument("--chart", type=Path, help="draw the first program's times in this SVG file")
    options = parser.parse_args()
    programs = [Program(binary.resolve(), options.work.resolve() / str(index)) for index, binary in enumerate(options.binaries)]
    costs = {}
    print("| Work | Core-s | Wall s | Peak GB | Proof MB | Verify s |\n|---|---|---|---|---|---|")
    for row in [*ANSWERS, *LAYERS]:
        runs = [[astuple(program.measure(row)) for program in programs] for _ in range(options.runs)]
        costs[row], *others = (Cost(*map(median, zip(*samples, strict=True))) for samples in zip(*runs, strict=True))
        print(f"| {row} | {costs[row].cells()} |", flush=True)
        for program, cost in zip(programs[1:], others, strict=True):
            print(f"| the same by {program.binary.name} | {cost.cells()} |", flush=True)
    if options.chart:
        options.chart.write_text(chart(costs))


if __name__ == "__main__":
    main()
