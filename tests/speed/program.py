"""A binary under test, and its home folder."""

import os
import shutil
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from processes import Finished, MeasurementError, run
from results import Cost, Estimate

CODEWORDS = "codewords"
# `model validate` also estimates a model for which the disk is too small.
VALIDATE_CODES = (0, 1)
BENCHMARKS = Path(__file__).resolve().parents[2] / "target/release/obelysk-bench"


@dataclass(frozen=True)
class Program:
    binary: Path
    home: Path
    memory_bytes: int | None = None
    """A limit on each command's memory, which the program reads as it would a smaller machine's size."""

    def with_memory(self, memory_bytes: int | None) -> "Program":
        return replace(self, memory_bytes=memory_bytes)

    def command(self, line: str, *paths: Path) -> list[str]:
        """Returns the command for these words, followed by `paths`, which may have spaces."""
        limit = ["prlimit", f"--data={self.memory_bytes}"] if self.memory_bytes else []
        return [*limit, str(self.binary), "--home", str(self.home), "--json", *line.split(), *map(str, paths)]

    def run(self, line: str, *paths: Path, codes: tuple[int, ...] = (0,)) -> Finished:
        self.home.mkdir(parents=True, exist_ok=True)
        return run(self.command(line, *paths), self.home, codes)

    def run_benchmark(self, line: str) -> Finished:
        """Runs one of the developers' benchmarks, which starts this program."""
        if not BENCHMARKS.is_file():
            raise MeasurementError("this row needs `cargo build --release -p obelysk -p obelysk-bench`")
        return replace(self, binary=BENCHMARKS).run(f"{line} --program", self.binary)

    def succeeds(self, line: str, *paths: Path) -> bool:
        return subprocess.run(self.command(line, *paths), capture_output=True, check=False).returncode == 0

    def folder(self, model: str) -> Path:
        return self.home / "models" / model

    def link(self, model: str, homes: list[Path]) -> bool:
        """Shares the model with one of these home folders by hard links. Returns whether this program then has it."""
        sources = [home for home in homes if (home / "models" / model).is_dir()]
        if sources and not self.folder(model).is_dir():
            partial = self.home / f"partial-{model}"
            shutil.rmtree(partial, ignore_errors=True)
            shutil.copytree(sources[0] / "models" / model, partial, copy_function=os.link, ignore=lambda *_: [CODEWORDS])
            # Without this file, a baseline of release 0.2.2 would take the folder for an earlier release's.
            (self.home / "defaults.json").write_text('{"format":1,"release":"0.2.0","revision":"0.2.2"}')
            self.folder(model).parent.mkdir(exist_ok=True)
            partial.rename(self.folder(model))
        return self.folder(model).is_dir()

    def register(self, model: str) -> Cost:
        """Registers a preset. Its download is not measured."""
        estimate = None
        if model != "pocket":
            validated = self.validate(f"--preset {model}")
            self.run(f"model fetch --preset {model}")
            core_seconds = validated["costs"]["register"]["core_seconds"]
            timing = validated.get("timing")
            estimate = Estimate(core_seconds, {"slowdown": core_seconds / timing["slowdown"]} if timing else {})
        finished = self.run(f"model register {model}")
        return Cost(finished.core_seconds, finished.seconds, finished.core_seconds, finished.peak_memory_bytes, estimate=estimate)

    def validate(self, line: str) -> Any:
        return self.run(f"model validate {line}", codes=VALIDATE_CODES).output

    def estimate(self, model: str, prompt_tokens: int, tokens: int) -> Estimate:
        """Returns the estimate for the next proof of a text, whose last token does not pass through the model."""
        line = f"{model} --tokens {tokens - 1}"
        # Release 0.2.0 refuses `--prompt-tokens` with code 2, and has an estimate without counts.
        validated = self.run(f"model validate {line} --prompt-tokens {prompt_tokens}", codes=(*VALIDATE_CODES, 2)).output
        if "timing" not in (validated or {}):
            return Estimate(self.validate(line)["costs"]["prove"]["core_seconds"])
        return Estimate(validated["costs"]["prove"]["core_seconds"], validated["timing"]["operations"])

    def forget_codewords(self, model: str) -> None:
        """Makes the next proof the model's first."""
        shutil.rmtree(self.folder(model) / CODEWORDS, ignore_errors=True)
        self._warm_marker(model).unlink(missing_ok=True)

    def warm_up(self, model: str) -> None:
        """Makes the two proofs after which a model has all the cached codewords that the defaults allow."""
        if not self._warm_marker(model).exists():
            for _ in range(2):
                self.run(f"prove --model {model} --ids 1001 --max-tokens 1 --out p.obk")
            self._warm_marker(model).touch()

    def _warm_marker(self, model: str) -> Path:
        return self.home / f"warm-{model}"
