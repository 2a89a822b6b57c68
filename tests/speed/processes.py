"""Runs commands and servers, and reads their CPU time and memory. Needs Linux."""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

# The largest row takes about half an hour on two slow cores.
TIMEOUT_S = 4 * 3600
START_TIMEOUT_S = 600
POLL_S = 0.5

T = TypeVar("T")


class MeasurementError(Exception):
    """A row could not be measured."""


@dataclass(frozen=True)
class Finished:
    """A command's JSON output, and what the command and its children used."""

    output: Any
    core_seconds: float
    seconds: float
    peak_memory_bytes: int


def run(command: list[str], folder: Path, codes: tuple[int, ...] = (0,)) -> Finished:
    started = time.monotonic()
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        limited = ["timeout", "--foreground", str(TIMEOUT_S), *command]
        process = subprocess.Popen(limited, cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)
        try:
            _, status, usage = os.wait4(process.pid, 0)
        except BaseException:
            process.terminate()
            raise
        process.returncode = os.waitstatus_to_exitcode(status)
        seconds = time.monotonic() - started
        output.seek(0)
        errors.seek(0)
        if process.returncode not in codes:
            message = (output.read() + errors.read()).decode()[-2000:]
            raise MeasurementError(f"`{' '.join(command)[:300]}` exited with {process.returncode}: {message}")
        return Finished(json.loads(output.read() or b"null"), usage.ru_utime + usage.ru_stime, seconds, 1024 * usage.ru_maxrss)


def wait_until(description: str, poll: Callable[[], T | None]) -> T:
    """Returns the first true result."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        if found := poll():
            return found
        time.sleep(POLL_S)
    raise MeasurementError(f"timed out waiting until {description}")


class Server:
    """A process that runs until it is killed. Its usage includes its children."""

    def __init__(self, command: list[str], log: Path) -> None:
        self._output = log.with_suffix(".json")
        self._log = log
        self._core_seconds = 0.0
        self._peak_memory_bytes = 0
        with self._output.open("w") as output, log.open("w") as errors:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, start_new_session=True
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def check_running(self) -> None:
        if self._process.poll() is not None:
            raise MeasurementError(f"{self._log.stem} has exited: {self._log.read_text()[-2000:]}")

    def address(self) -> str:
        """Waits until the server listens."""
        return str(self.announcement()["address"])

    def announcement(self) -> Any:
        """Waits for the JSON that the server prints once it listens."""

        def first_line() -> str:
            self.check_running()
            line, newline, _ = self._output.read_text().partition("\n")
            return newline and line

        return json.loads(wait_until(f"{self._log.stem} listens", first_line))

    def kill(self) -> None:
        """Ends the process and its children without warning. Their usage until then still counts."""
        if self._process.returncode is None:
            self._read_usage()
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def core_seconds(self) -> float:
        self._read_usage()
        return self._core_seconds

    def peak_memory_bytes(self) -> int:
        """Returns the sum of the processes' peaks, which may have been at different times."""
        self._read_usage()
        return self._peak_memory_bytes

    def _read_usage(self) -> None:
        if self._process.returncode is not None:
            return
        ticks = 0
        peak_kib = 0
        for folder in _process_tree(self._process.pid):
            with suppress(OSError):
                # These are the times in user and kernel mode, of the process and of its finished children.
                ticks += sum(map(int, (folder / "stat").read_text().rpartition(")")[2].split()[11:15]))
                peak_kib += sum(map(int, re.findall(r"VmHWM:\s*(\d+)", (folder / "status").read_text())))
        self._core_seconds = max(self._core_seconds, ticks / os.sysconf("SC_CLK_TCK"))
        self._peak_memory_bytes = max(self._peak_memory_bytes, 1024 * peak_kib)


def _process_tree(root: int) -> Iterator[Path]:
    """Yields the folders in /proc of the processes in the group that `root` leads."""
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.getpgid(int(folder.name)) == root:
                yield folder
