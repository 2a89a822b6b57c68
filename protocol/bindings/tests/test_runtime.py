"""Tests how the Python package runs WebAssembly: its imports, its cache of machine code, threads, forks and traps."""

import multiprocessing
import os
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import obelysk
import wasmtime
from obelysk import _wasm

GOLDEN = Path(__file__).resolve().parents[3] / "tests" / "golden" / "response-1"
PROOF, REGISTRATION = (GOLDEN / "proof.obk").read_bytes(), (GOLDEN / "registered.obr").read_bytes()
TINY_MODULE = """(module
    (memory (export "memory") 1)
    (data (i32.const 8) "\\01\\00\\00\\00{digit}")
    (func (export "digit") (result i32) i32.const 8)
    (func (export "obelysk_free") (param i32 i32))
    (func (export "increase") (result i32)
        (i32.store8 (i32.const 12) (i32.add (i32.load8_u (i32.const 12)) (i32.const 1)))
        i32.const 8)
    (func (export "grow") (result i32) (drop (memory.grow (i32.const 16384))) i32.const 8)
    (func (export "trap") (result i32) unreachable))"""


class Package(unittest.TestCase):
    """The real modules."""

    def test_importing_loads_no_runtime(self) -> None:
        """A program that never verifies does not wait for Wasmtime."""
        subprocess.run([sys.executable, "-I", "-c", "import obelysk, sys; assert 'wasmtime' not in sys.modules"], check=True)

    def test_threads_get_the_verdicts_of_the_shared_library(self) -> None:
        """Valid and damaged proofs alternate."""

        def digest(proof: bytes) -> str:
            try:
                return obelysk.verify(proof, REGISTRATION, weights_checked=True).digest
            except obelysk.Rejected as error:
                return str(error)

        proofs = [PROOF, PROOF[:-1]]
        with mock.patch.dict(os.environ, OBELYSK_LIBRARY=os.environ["C_LIBRARY"]):
            expected = [digest(proof) for proof in proofs]
        self.assertRegex(expected[0], "^[0-9a-f]{64}$")
        with ThreadPoolExecutor(8) as pool:
            self.assertEqual(list(pool.map(digest, proofs * 8)), expected * 8)


class Cache(unittest.TestCase):
    """Tiny modules that return a digit stand in for the real ones, which take seconds to compile."""

    def setUp(self) -> None:
        """Use an empty cache, and a package folder with the modules 0 to 9."""
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.root = Path(temporary.name)
        self.folder = self.root / "obelysk-python"
        for digit in range(10):
            (self.root / str(digit)).write_bytes(wasmtime.wat2wasm(TINY_MODULE.format(digit=digit)))
        for patch in (
            mock.patch.dict(os.environ, XDG_CACHE_HOME=temporary.name),
            mock.patch("importlib.resources.files", return_value=self.root),
        ):
            patch.start()
            self.addCleanup(patch.stop)

    def uses_cache(self, digit: int = 1) -> bool:
        """Run a module as a new process would, and return whether cached code reached Wasmtime."""
        _wasm._modules.pop(str(digit), None)
        with mock.patch.object(wasmtime.Module, "deserialize", wraps=wasmtime.Module.deserialize) as deserialize:
            self.assertEqual(_wasm.call(str(digit), "digit", []), digit)
        return deserialize.called

    def test_damaged_foreign_and_exposed_code_is_replaced(self) -> None:
        """Each fault costs one compilation."""
        self.assertFalse(self.uses_cache(2))
        [other] = self.folder.iterdir()
        self.assertEqual([self.uses_cache(), self.uses_cache()], [False, True])
        [file] = set(self.folder.iterdir()) - {other}
        code = file.read_bytes()
        for content in (b"", code[:-1], code[:100] + bytes([code[100] ^ 1]) + code[101:], other.read_bytes()):
            file.write_bytes(content)
            self.assertEqual([self.uses_cache(), self.uses_cache()], [False, True])
        file.chmod(0o666)
        self.assertEqual([self.uses_cache(), self.uses_cache()], [False, True])

    def test_a_folder_that_others_can_change_is_not_used(self) -> None:
        """Nor is one that cannot be created."""
        self.uses_cache()
        with mock.patch("os.geteuid", return_value=os.geteuid() + 1):
            self.assertFalse(self.uses_cache())
        with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(self.root / "1")):
            self.assertEqual([self.uses_cache(), self.uses_cache()], [False, False])
        self.folder.chmod(0o777)
        self.assertFalse(self.uses_cache())

    def test_the_cache_is_bounded(self) -> None:
        """Old files make room."""
        for digit in range(10):
            self.uses_cache(digit)
        self.assertEqual((len(list(self.folder.iterdir())), self.uses_cache(9)), (8, True))

    def test_a_forked_child_compiles(self) -> None:
        """It has inherited the state of the parent's compiler, but not its threads."""
        self.uses_cache(1)
        child = multiprocessing.get_context("fork").Process(target=self.uses_cache, args=(2,))
        child.start()
        child.join(60)
        child.kill()
        self.assertEqual(child.exitcode, 0)

    def test_a_trap_is_a_failure_that_spoils_nothing(self) -> None:
        """It is never a rejection."""
        self.assertEqual(_wasm.call("3", "increase", []), 4)
        self.assertRaisesRegex(RuntimeError, "(?s)nothing is proved.*unreachable", obelysk._library.call, "3", "trap")
        self.assertEqual(_wasm.call("3", "digit", []), 3)

    def test_an_instance_is_used_until_it_has_grown_too_large(self) -> None:
        """Only then is its memory returned."""
        functions = ["increase", "digit", "grow", "digit"]
        self.assertEqual([_wasm.call("4", function, []) for function in functions], [5, 5, 5, 4])


if __name__ == "__main__":
    unittest.main()
