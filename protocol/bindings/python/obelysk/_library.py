"""Calls the verifier, which is written in Rust: its WebAssembly modules, or the shared library that OBELYSK_LIBRARY names."""

import ctypes
import functools
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

PROOF_MODULE = "obelysk_verify.wasm"
"""Verifies proofs. It is much smaller than the other module, so it compiles sooner."""
TEXT_MODULE = "obelysk_text.wasm"
"""Verifies texts, responses and receipts."""
_LENGTH_BYTES = 4

Bytes = bytes | bytearray | memoryview


class Rejected(Exception):
    """The verifier rejected the proof. The message gives the reason."""

    inexact: bool = False
    """The proof is valid, but its tokens are further from the model's own choices than the tolerance allows."""
    warning_codes: list[str]
    """If warnings are the only reason: the codes of the warnings that `allow` lacks."""

    def __init__(self, *args: object) -> None:
        """Store the reason."""
        super().__init__(*args)
        self.warning_codes = []


class NeedsCheckpoint(Exception):
    """A proof continues a checkpoint that you did not give, so nothing was verified."""

    id: str = ""
    """The id of that checkpoint. It comes from the proof, so it is no reason to trust the checkpoint."""


def call(module: str, function: str, *inputs: Bytes) -> dict[str, Any]:
    """Call a function with byte strings. Return its result, or raise the error that it reports."""
    contents = [to_bytes(content) for content in inputs]
    if path := os.environ.get("OBELYSK_LIBRARY"):
        result = _call_native(_load_native(path), function, contents)
    else:
        # Importing Wasmtime is slow, and a program may never verify.
        from . import _wasm

        result = _wasm.call(module, function, contents)
    if "reason" in result:
        rejected = Rejected(result["reason"])
        rejected.inexact = result.get("inexact", False)
        rejected.warning_codes = result.get("warning_codes", [])
        raise rejected
    if "unusable" in result and "needs_checkpoint" in result:
        needs = NeedsCheckpoint(result["unusable"])
        needs.id = result["needs_checkpoint"]
        raise needs
    if "unusable" in result:
        raise ValueError(result["unusable"])
    if "failure" in result:
        raise RuntimeError(f"the verifier crashed, so nothing is proved: {result['failure']}")
    return result


@functools.cache
def _load_native(path: str) -> ctypes.CDLL:
    return ctypes.CDLL(str(Path(path).resolve()))


def _call_native(library: ctypes.CDLL, name: str, inputs: list[bytes]) -> dict[str, Any]:
    function = library[name]
    function.restype = ctypes.c_void_p
    address = function(*(argument for content in inputs for argument in (content, ctypes.c_size_t(len(content)))))
    length = int.from_bytes(ctypes.string_at(address, _LENGTH_BYTES), "little")
    text = ctypes.string_at(address + _LENGTH_BYTES, length)
    library.obelysk_free(ctypes.c_void_p(address), ctypes.c_size_t(_LENGTH_BYTES + length))
    return dict(json.loads(text))


def to_bytes(given: Bytes) -> bytes:
    """Return bytes that cannot change. This does not copy a value that is already `bytes`."""
    if not isinstance(given, Bytes):
        raise TypeError(f"expected the file's contents as bytes, got {type(given).__name__}")
    return bytes(given)


def to_json(value: object) -> bytes:
    """Return an HTTP body as it is, or else the JSON of a value, which may contain objects of OpenAI's client."""
    if isinstance(value, Bytes):
        return bytes(value)
    return (value if isinstance(value, str) else json.dumps(value, default=_plain)).encode()


def _plain(value: Any) -> object:
    """Convert an object of OpenAI's client to the JSON that it was read from."""
    if hasattr(value, "model_dump"):
        # Pydantic 2 warns about the type of `parsed`, and Pydantic 1 has no such option.
        quiet = {"warnings": False} if hasattr(value, "__pydantic_serializer__") else {}
        return value.model_dump(mode="json", by_alias=True, exclude_unset=True, **quiet)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Iterable):
        return list(value)
    raise TypeError(f"{type(value).__name__} is not JSON: for an asynchronous stream, give the list of its chunks")
