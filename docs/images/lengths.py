"""Draws lengths.svg beside this script: fidelity, and the cost of a step, against the length of the text.

    python3 docs/images/lengths.py target/release/obelysk small.json large.json

The files have the output of `model check --tokens N --json`: for SmolLM2-135M with `--source`, and for SmolLM3-3B without.
The script measures the steps, which takes about ten core-minutes, and prints their medians.
"""

import json
import math
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

LENGTHS = (1024, 2048, 4096, 8192, 16384, 32768)
MAX_TOKENS = {"standard": 16384, "fine": 32768}
STEP_TOKENS = 256
RUNS = 3
COLOURS = {"standard": "#dc2626", "fine": "#2563eb"}
PANEL_WIDTH, PLOT_LEFT, PLOT_WIDTH, PLOT_TOP, PLOT_HEIGHT = 400, 64, 310, 44, 220
TICKS = 4


@dataclass(frozen=True)
class Line:
    """Values by the number of tokens."""

    label: str
    colour: str
    values: dict[int, float]
    is_dashed: bool = False


def step(program: str, attention: str, tokens: int) -> tuple[float, float]:
    """Returns the core-seconds of proving one step, and of the forward passes before it."""
    options = f"--shape smollm2 --weights int16 --attention {attention} --tokens {tokens}"
    options += f" --inherited-tokens {tokens - STEP_TOKENS}"
    with tempfile.TemporaryDirectory() as home:
        command = [program, "--home", home, "--json", "bench", "layer", *options.split()]
        output = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=3600).stdout
    row = json.loads(output)["models"][0]["rows"][0]
    return row["core_seconds"], row["generation_core_seconds"]


def costs(program: str) -> list[Line]:
    """Measures both kinds of attention in turn, so that other work on the machine affects them alike."""
    lines = {kind: Line(f"{kind} attention", colour, {}) for kind, colour in COLOURS.items()}
    for tokens in LENGTHS:
        kinds = [kind for kind in lines if tokens <= MAX_TOKENS[kind]]
        runs = [{kind: step(program, kind, tokens) for kind in kinds} for _ in range(RUNS)]
        for kind in kinds:
            proving, forward = (statistics.median(run[kind][part] for run in runs) for part in (0, 1))
            lines[kind].values[tokens] = proving
            print(f"{tokens} tokens, {kind}: {proving:.2f} core-s to prove, {forward:.2f} for the forward passes", flush=True)
    return list(lines.values())


def divergences(file: str, kind: str) -> dict[int, float]:
    return {length["tokens"]: length[kind]["divergence"] for length in json.loads(Path(file).read_text())["lengths"]}


def tick_size(largest: float) -> float:
    """Returns a round number of which `TICKS` cover `largest`."""
    power = 10.0 ** math.floor(math.log10(largest / TICKS))
    return next(factor * power for factor in (1, 2, 3, 5, 10) if factor * power * TICKS >= largest)


def panel(index: int, title: str, lines: list[Line]) -> list[str]:
    tick = tick_size(max(value for line in lines for value in line.values.values()))
    bottom = PLOT_TOP + PLOT_HEIGHT

    def x(tokens: int) -> float:
        return PLOT_LEFT + PLOT_WIDTH * math.log2(tokens / LENGTHS[0]) / (len(LENGTHS) - 1)

    def y(value: float) -> float:
        return bottom - PLOT_HEIGHT * value / (tick * TICKS)

    svg = [f'<g transform="translate({index * PANEL_WIDTH})">', f'<text x="16" y="24" font-weight="bold">{title}</text>']
    for value in (tick * number for number in range(TICKS + 1)):
        label = f"{value:f}".rstrip("0").rstrip(".")
        svg.append(f'<path d="M{PLOT_LEFT} {y(value):.0f}h{PLOT_WIDTH}" stroke="#e5e7eb"/>')
        svg.append(f'<text x="{PLOT_LEFT - 8}" y="{y(value) + 4:.0f}" text-anchor="end">{label}</text>')
    svg += [f'<text x="{x(tokens):.0f}" y="{bottom + 18}" text-anchor="middle">{tokens:,}</text>' for tokens in LENGTHS]
    svg.append(f'<text x="{PLOT_LEFT + PLOT_WIDTH // 2}" y="{bottom + 36}" text-anchor="middle">tokens in the text</text>')
    for number, line in enumerate(lines):
        style = f'fill="none" stroke="{line.colour}" stroke-width="2"' + ' stroke-dasharray="5 3"' * line.is_dashed
        points = [(round(x(tokens)), round(y(value))) for tokens, value in line.values.items()]
        path = " ".join(f"{left},{top}" for left, top in points)
        svg.append(f'<polyline points="{path}" {style}/>')
        svg += [f'<circle cx="{left}" cy="{top}" r="3" fill="{line.colour}"/>' for left, top in points]
        legend = bottom + 60 + 18 * number
        svg.append(f'<path d="M16 {legend - 4}h28" {style}/><text x="52" y="{legend}">{line.label}</text>')
    return [*svg, "</g>"]


def draw(small: str, large: str, steps: list[Line]) -> None:
    fidelity = [
        Line("SmolLM2-135M: standard attention, from the float model", COLOURS["standard"], divergences(small, "standard")),
        Line("SmolLM2-135M: fine attention, from the float model", COLOURS["fine"], divergences(small, "fine")),
        Line("SmolLM3-3B: standard attention, from fine attention", COLOURS["standard"], divergences(large, "standard"), True),
    ]
    width = 2 * PANEL_WIDTH
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="376" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
        *panel(0, "Divergence in nats", fidelity),
        *panel(1, f"Core-s for {STEP_TOKENS} new tokens, one layer of SmolLM2", steps),
        "</svg>\n",
    ]
    Path(__file__).with_suffix(".svg").write_text("\n".join(svg))


if __name__ == "__main__":
    program, small, large = sys.argv[1:]
    draw(small, large, costs(program))
