"""Captures `obelysk cluster top` during a proof on a loopback cluster, as top.svg beside this script.

Usage: python3 docs/images/capture.py OBELYSK [SOURCE]

SOURCE is a folder with SmolLM2, which is otherwise downloaded. The screen is read with tmux.
"""

import html
import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

NODES = 4
COLUMNS = 96
ROWS = 32
CELL_WIDTH = 8.4
LINE_HEIGHT = 19
MARGIN = 18
TIMEOUT_S = 1200
PROMPT = "Which planet is known as the red planet?"
FOREGROUND = "#e6edf3"
PALETTE = ["#484f58", "#ff7b72", "#3fb950", "#d29922", "#58a6ff", "#bc8cff", "#39c5cf", "#b1bac4", "#6e7681"]


def record(program: Path, source: str, stack: ExitStack) -> list[str]:
    """Proves one answer, and returns the screens that `top` showed meanwhile."""
    home = Path(stack.enter_context(TemporaryDirectory()))
    os.environ["OBELYSK_HOME"] = str(home)
    os.environ.pop("NO_COLOR", None)

    def run(*command: str | Path) -> str:
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_S)

    def start(*arguments: str | Path) -> subprocess.Popen[bytes]:
        process = stack.enter_context(subprocess.Popen([program, *arguments], stdout=subprocess.PIPE))
        stack.callback(process.kill)
        return process

    deadline = time.monotonic() + TIMEOUT_S

    def pause() -> None:
        if time.monotonic() > deadline:
            sys.exit("the cluster did not finish in time")
        time.sleep(1)

    run(program, "model", "register", source, "--name", "smollm2", "--groups", str(NODES))
    (home / "settings.toml").write_text('listen = "127.0.0.1:0"\nmetrics_listen = ""\n')
    coordinator = start("coordinator", "serve", "--config", home / "settings.toml", "--json")
    assert coordinator.stdout
    address = json.loads(coordinator.stdout.readline())["address"]
    run(program, "model", "push", "smollm2")
    token = json.loads(run(program, "cluster", "token", "create", "--uses", str(NODES), "--json"))["token"]
    for number in range(1, NODES + 1):
        name = f"node-{number}"
        start("--home", home / name, "node", "join", token, "--name", name, "--threads", "1", "--share-memory", str(NODES))

    tmux = ["tmux", "-u", "-S", f"{home}/tmux"]
    run(*tmux, "new-session", "-d", "-x", str(COLUMNS), "-y", str(ROWS), program, "cluster", "top")
    stack.callback(run, *tmux, "kill-session")
    while run(*tmux, "capture-pane", "-p").count("on disk") < NODES:
        pause()
    request = ["--model", "smollm2", "--chat", "--prompt", PROMPT, "--max-tokens", "10", "--out", f"{home}/p.obk"]
    client = start("prove", *request, "--coordinator", address, "--generate-on", "cluster")
    screens = []
    while client.poll() is None:
        screens.append(run(*tmux, "capture-pane", "-p", "-e"))
        pause()
    if client.returncode:
        sys.exit("the proof failed")
    return screens


def to_svg(screen: str) -> str:
    """Draws a terminal's screen with its colours. Runs of empty lines shrink to one."""
    lines = re.sub(r"\n{3,}", "\n\n", screen.rstrip()).splitlines()
    width = round(COLUMNS * CELL_WIDTH) + 2 * MARGIN
    height = len(lines) * LINE_HEIGHT + 2 * MARGIN
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"',
        ' font-family="DejaVu Sans Mono, Menlo, Consolas, monospace" font-size="14">',
        f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>',
    ]
    colour, emphasis = FOREGROUND, ""
    for row, line in enumerate(lines):
        column = 0
        for codes, text in re.findall(r"\x1b\[([\d;]*)m|([^\x1b ]+| +)", line):
            for code in re.findall(r"38;5;\d+|\d+", codes):
                emphasis = {"0": "", "1": ' font-weight="bold"', "2": ' opacity="0.6"'}.get(code, emphasis)
                if code in ("0", "39"):
                    colour = FOREGROUND
                elif re.fullmatch(r"38;5;[0-8]|3[0-7]", code):
                    colour = PALETTE[int(code[-1])]
            if text.strip():
                position = f'x="{MARGIN + column * CELL_WIDTH:.1f}" y="{MARGIN + 14 + row * LINE_HEIGHT}"'
                svg.append(f'<text {position} fill="{colour}"{emphasis}>{html.escape(text)}</text>')
            column += len(text)
    return "\n".join([*svg, "</svg>\n"])


def main() -> None:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    with ExitStack() as stack:
        screens = record(Path(sys.argv[1]).resolve(), sys.argv[2] if sys.argv[2:] else "smollm2", stack)
    busiest = max(screens, key=lambda screen: (screen.count("prove/"), screen.count("█")))
    Path(__file__).with_name("top.svg").write_text(to_svg(busiest))


if __name__ == "__main__":
    main()
