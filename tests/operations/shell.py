"""Runs commands and waits for conditions. Processes need no cleaning up: they end with the trial's namespace."""

import contextlib
import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
# Long enough for a busy machine, and shorter than the ten minutes after which a client gives up.
TIMEOUT_S = 300

T = TypeVar("T")
Process = subprocess.Popen[bytes]


class CommandError(Exception):
    """A command ended with an unexpected exit code."""


def run(line: str, code: int = 0, timeout_s: int = TIMEOUT_S) -> str:
    ended = subprocess.run(["bash", "-o", "pipefail", "-c", line], capture_output=True, text=True, timeout=timeout_s, check=False)
    if ended.returncode != code:
        raise CommandError(f"`{line}` exited with {ended.returncode}: {ended.stdout[-1000:]}{ended.stderr[-2000:]}")
    return ended.stdout


class Operator:
    """The operator's program must have the cluster's wire version."""

    program = "obelysk"


def obelysk(line: str) -> Any:
    return json.loads(run(f"{Operator.program} {line} --json"))


def start(name: str, line: str) -> Process:
    """Starts a command that appends its output to `NAME.log`."""
    with Path(f"{name}.log").open("a") as log:
        return subprocess.Popen(["sh", "-c", f"exec env {line}"], stdout=log, stderr=log)


def log(name: str) -> str:
    return Path(f"{name}.log").read_text()


def wait_until(description: str, poll: Callable[[], T | None], timeout_s: int = TIMEOUT_S) -> T:
    """Returns the first true result. A command that fails, or a server that does not answer, counts as false."""
    deadline = time.monotonic() + timeout_s
    pause_s = 0.1
    while time.monotonic() < deadline:
        with contextlib.suppress(CommandError, OSError):
            if found := poll():
                return found
        time.sleep(pause_s)
        pause_s = min(2, 1.5 * pause_s)
    found = poll()
    assert found, f"timed out waiting until {description}"
    return found
