"""Bounds the work of the Python package, the npm package and the page of `serve` with a tokenizer of real size.

Work is Wasmtime's fuel, about one unit for each instruction, so the machine and its load do not matter.
"""

import collections
import json
import shutil
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import obelysk
import wasmtime
from obelysk import _library, _wasm

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
import large_vocabulary  # noqa: E402 - Python's isolated mode leaves this folder out of its path

STEPS = ("plain", "plain", "schema", "schema")
MAX_FUEL = (4.7e9, 0.5e9, 3.4e9, 0.6e9)
"""Half as much again as each step takes. The first loads the tokenizer, and the third decodes every token for masks."""


class MeteredInstance(_wasm._Instance):
    """An instance whose calls share one supply of fuel with all others, and trap when it runs out."""

    fuel = 0

    def call(self, function: str, inputs: list[bytes]) -> Any:
        """Pay for the call."""
        self.store.set_fuel(MeteredInstance.fuel)
        result = super().call(function, inputs)
        MeteredInstance.fuel = self.store.get_fuel()
        return result


class Work(unittest.TestCase):
    """Each verifier takes the same steps."""

    folder: Path
    module: _wasm._Module

    @classmethod
    def setUpClass(cls) -> None:
        """Restore the model's files, and compile the packaged module so that it counts."""
        cls.folder = Path(tempfile.mkdtemp())
        cls.addClassCleanup(shutil.rmtree, cls.folder)
        large_vocabulary.restore(cls.folder)
        config = wasmtime.Config()
        config.consume_fuel = True
        config.cranelift_opt_level = "none"
        with mock.patch("wasmtime.Config", return_value=config), mock.patch.object(_wasm, "_cache_path", return_value=None):
            cls.module = _wasm._Module(_library.TEXT_MODULE)

    def assert_within_budget(self, take_step: Callable[[int], None]) -> None:
        """Take each step with its fuel."""
        for step, max_fuel in enumerate(MAX_FUEL):
            MeteredInstance.fuel = int(max_fuel)
            take_step(step)
            used = max_fuel - MeteredInstance.fuel
            print(f"{self.id()}: step {step + 1} took {used:.2e} of {max_fuel:.2e}")
            self.assertGreater(used, 0)

    def test_python(self) -> None:
        """The package decides which instance takes a call."""

        def take_step(step: int) -> None:
            request, response = json.loads((self.folder / f"{STEPS[step]}.json").read_text()).values()
            evidence: dict[str, Any] = {"files": self.folder, "proofs": [(self.folder / f"{STEPS[step]}.obk").read_bytes()]}
            verdict = obelysk.verify_response(
                request, response, response["obelysk"]["model_id"], weights_checked=True, **evidence
            )
            self.assertEqual(verdict.choices[0].message.content, large_vocabulary.ANSWER.decode())

        with (
            mock.patch.dict(_wasm._modules, {_library.TEXT_MODULE: self.module}),
            mock.patch.object(_wasm, "_Instance", MeteredInstance),
        ):
            self.assert_within_budget(take_step)

    def test_node_and_the_page(self) -> None:
        """Their calls are repeated with as many instances as they had."""
        for client in ("package", "page"):
            with self.subTest(client):
                self.repeat_calls(client)

    def repeat_calls(self, client: str) -> None:
        """Record a client's calls in Node, and count them here."""
        command = ["node", str(HERE / "record_calls.mjs"), client, str(self.folder), *STEPS]
        steps = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        instances: dict[int, MeteredInstance] = collections.defaultdict(
            lambda: MeteredInstance(self.module.engine, self.module.compiled)
        )

        def take_step(step: int) -> None:
            for call in steps[step]:
                inputs = [(self.folder / name).read_bytes() for name in call["inputs"]]
                result = instances[call["instance"]].call(call["name"], inputs)
            self.assertIn("verified", result)

        self.assert_within_budget(take_step)


if __name__ == "__main__":
    unittest.main()
