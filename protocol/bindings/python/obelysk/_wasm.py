"""Runs the verifier's WebAssembly modules with Wasmtime, and caches their machine code on disk."""

import collections
import contextlib
import hashlib
import importlib.metadata
import importlib.resources
import itertools
import json
import os
import platform
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any

import wasmtime

_LENGTH_BYTES = 4
_ADDRESS_MASK = (1 << 32) - 1
"""WebAssembly returns addresses as signed integers."""
_DIGEST_BYTES = hashlib.sha256().digest_size
_MAX_CACHED_FILES = 8
"""Both modules for four environments, which is about 80 MB."""
_MAX_IDLE_INSTANCES = 4
"""As many threads can verify in parallel without loading a tokenizer again."""
_MAX_RETAINED_BYTES = 1 << 30
"""Enough for the tokenizers that an instance retains. A larger one has had a large proof, and its memory never shrinks."""
_FIRST_PID = os.getpid()


class _Instance:
    """An instance of a module, which one thread at a time may use."""

    def __init__(self, engine: wasmtime.Engine, module: wasmtime.Module) -> None:
        """Start with empty memory."""
        self.store = wasmtime.Store(engine)
        self.exports: Any = wasmtime.Instance(self.store, module, []).exports(self.store)

    def call(self, function: str, inputs: list[bytes]) -> Any:
        """Call a function with byte strings, free them and the result, and parse its JSON."""
        store, exports, memory = self.store, self.exports, self.exports["memory"]
        blocks = []
        for content in inputs:
            if len(content) >= 1 << 31 or not (address := exports["obelysk_allocate"](store, len(content))):
                raise wasmtime.WasmtimeError(f"no memory for {len(content)} bytes")
            memory.write(store, content, address & _ADDRESS_MASK)
            blocks.append((address, len(content)))
        address = exports[function](store, *itertools.chain.from_iterable(blocks))
        start = (address & _ADDRESS_MASK) + _LENGTH_BYTES
        length = int.from_bytes(memory.read(store, start - _LENGTH_BYTES, start), "little")
        text = memory.read(store, start, start + length)
        for block in (*blocks, (address, _LENGTH_BYTES + length)):
            exports["obelysk_free"](store, *block)
        return json.loads(text)


class _Module:
    """A compiled module, and those of its instances that no thread is using."""

    def __init__(self, name: str) -> None:
        """Load the module."""
        self.engine, self.compiled = _load(name)
        self.idle: collections.deque[_Instance] = collections.deque(maxlen=_MAX_IDLE_INSTANCES)

    def take(self) -> _Instance:
        """Return the instance that was used last, or a new one if all are busy."""
        try:
            return self.idle.pop()
        except IndexError:
            return _Instance(self.engine, self.compiled)


_modules: dict[str, _Module] = {}
_locks: dict[int, threading.Lock] = {}
"""One lock for each process, because a forked child may inherit a locked one."""


def call(module_name: str, function: str, inputs: list[bytes]) -> Any:
    """Call a function with byte strings, and parse its JSON.

    An instance is used again, because it retains the tokenizers that it has loaded. One that has failed is not, because a trap
    may leave its memory inconsistent.
    """
    with _locks.setdefault(os.getpid(), threading.Lock()):
        if module_name not in _modules:
            _modules[module_name] = _Module(module_name)
    module = _modules[module_name]
    try:
        instance = module.take()
        result = instance.call(function, inputs)
    except (wasmtime.Trap, wasmtime.WasmtimeError) as error:
        return {"failure": str(error)}
    if instance.exports["memory"].data_len(instance.store) <= _MAX_RETAINED_BYTES:
        module.idle.append(instance)
    return result


def _load(name: str) -> tuple[wasmtime.Engine, wasmtime.Module]:
    """Return a module from the cache, or compile it, which takes seconds."""
    config = wasmtime.Config()
    # A forked child would wait forever for its parent's compiler threads.
    config.parallel_compilation = os.getpid() == _FIRST_PID
    engine = wasmtime.Engine(config)
    wasm = (importlib.resources.files("obelysk") / name).read_bytes()
    path = _cache_path(wasm)
    # Wasmtime refuses code for another CPU or configuration.
    with contextlib.suppress(OSError, wasmtime.WasmtimeError):
        if path and (code := _read_cached(path)):
            return engine, wasmtime.Module.deserialize(engine, code)
    module = wasmtime.Module(engine, wasm)
    with contextlib.suppress(OSError):
        if path:
            _write_cached(path, bytes(module.serialize()))
    return engine, module


def _cache_path(wasm: bytes) -> Path | None:
    """Return the file for a module's code, or None unless there is a folder that only this user can change."""
    try:
        base = os.environ.get("LOCALAPPDATA" if sys.platform == "win32" else "XDG_CACHE_HOME") or Path.home() / ".cache"
        folder = Path(base, "obelysk-python")
        if not folder.is_absolute():
            return None
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        key = f"{importlib.metadata.version('wasmtime')} {platform.machine()} ".encode() + wasm
        return folder / f"{hashlib.sha256(key).hexdigest()}.cwasm" if _is_private(folder.stat()) else None
    except (OSError, RuntimeError, importlib.metadata.PackageNotFoundError):
        return None


def _is_private(status: os.stat_result) -> bool:
    """Cached code runs outside the sandbox, so nobody else may have written it. Windows protects the folder itself."""
    return sys.platform == "win32" or (status.st_uid == os.geteuid() and not status.st_mode & 0o022)


def _checksum(path: Path, code: bytes) -> bytes:
    """Detect damaged code, which Wasmtime would run, and code of another module."""
    return hashlib.sha256(path.name.encode() + code).digest()


def _read_cached(path: Path) -> bytes | None:
    with path.open("rb") as file:
        if not _is_private(os.fstat(file.fileno())):
            return None
        checksum, code = file.read(_DIGEST_BYTES), file.read()
    return code if checksum == _checksum(path, code) else None


def _write_cached(path: Path, code: bytes) -> None:
    """Replace a file atomically, and delete the oldest ones, including any that a failed write left."""
    for old in sorted(path.parent.glob("*.cwasm"), key=lambda file: -file.stat().st_mtime)[_MAX_CACHED_FILES - 1 :]:
        old.unlink()
    with tempfile.NamedTemporaryFile(dir=path.parent, suffix=".cwasm", delete=False) as file:
        file.write(_checksum(path, code) + code)
    Path(file.name).replace(path)
