"""Lists what the Python package, its C library and the Node package offer, as lines with one fact each."""

import ctypes
import dataclasses
import inspect
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import obelysk

CASES_FILE = Path(__file__).resolve().with_name("cases.json")
CASES: dict[str, Any] = json.loads(CASES_FILE.read_text())
GOLDEN = CASES_FILE.parents[2] / "golden"
# Messages may be reworded, and the security level may be analysed more tightly, so only their types are frozen.
TYPE_ONLY_KEYS = {"reason", "unusable", "warnings", "security_bits", "securityBits"}
# The last digits of a logarithm depend on the platform.
DECIMALS = 5
LENGTH_BYTES = 4


def flatten(path: str, value: object) -> Iterator[str]:
    """Yields a line for each value inside a result, so that a later release can add fields."""
    if path.rpartition(".")[2] in TYPE_ONLY_KEYS:
        yield f"{path} is {type(value).__name__}"
    elif isinstance(value, dict) or dataclasses.is_dataclass(value):
        for key, entry in (value if isinstance(value, dict) else vars(value)).items():
            yield from flatten(f"{path}.{key}", entry)
    elif isinstance(value, list) and any(isinstance(item, dict) or dataclasses.is_dataclass(item) for item in value):
        for index, item in enumerate(value):
            yield from flatten(f"{path}[{index}]", item)
    else:
        rounded = json.loads(json.dumps(value), parse_float=lambda text: round(float(text), DECIMALS))
        yield f"{path} = {json.dumps(rounded)}"


def signature(name: str, function: Callable[..., object]) -> Iterator[str]:
    """Yields the required parameters as one line, because a new one would break callers, and a line for each optional one."""
    parameters = list(inspect.signature(function).parameters.values())
    yield f"{name} requires ({', '.join(p.name for p in parameters if p.default is p.empty)})"
    for position, parameter in enumerate(parameters):
        if parameter.default is not parameter.empty:
            place = "by keyword" if parameter.kind is parameter.KEYWORD_ONLY else f"at {position}"
            yield f"{name} takes {parameter.name}={parameter.default!r} {place}"


def python_declarations() -> Iterator[str]:
    yield from (f"MODEL_FILES has {name}" for name in obelysk.MODEL_FILES)
    for name in obelysk.__all__:
        item = getattr(obelysk, name)
        if inspect.isfunction(item):
            yield from signature(name, item)
        elif inspect.isclass(item):
            yield from (f"{name} is a {base.__name__}" for base in item.__mro__[1:-1])
            if hasattr(item, "_fields"):
                yield f"{name} unpacks to {item._fields}"
            for member, method in inspect.getmembers(item, inspect.isfunction):
                if member == "__init__" or not member.startswith("_"):
                    yield from signature(f"{name}.{member}", method)
    yield from flatten("NotProved", vars(obelysk.NotProved("failed", None)))
    yield from flatten("RequestFailed", vars(obelysk.RequestFailed("refused", 401)))


def python() -> Iterator[str]:
    yield from python_declarations()
    for name, case in CASES.items():
        folder = GOLDEN / case["model"]
        registration = (folder / "registered.obr").read_bytes()
        proof = (GOLDEN / case["proof"]).read_bytes()
        texts = {"files": folder, **case["texts"]} if "texts" in case else {}
        try:
            accepted = obelysk.verify(proof, registration, **case["options"], **texts)
            result = {"verify": accepted, "inspect": obelysk.inspect(proof), "model_id": obelysk.model_id(registration)}
        except (obelysk.Rejected, ValueError) as error:
            result = {"raises": type(error).__name__, **vars(error)}
        yield from flatten(f"{name}: $", result)


def call_c(library: ctypes.CDLL, name: str, *inputs: bytes) -> dict[str, Any]:
    """Calls a function by its symbol, as a C program does."""
    function = library[name]
    function.restype = ctypes.c_void_p
    address = function(*(argument for content in inputs for argument in (content, ctypes.c_size_t(len(content)))))
    length = int.from_bytes(ctypes.string_at(address, LENGTH_BYTES), "little")
    response: dict[str, Any] = json.loads(ctypes.string_at(address + LENGTH_BYTES, length))
    library.obelysk_free(ctypes.c_void_p(address), ctypes.c_size_t(LENGTH_BYTES + length))
    return response


def c_library() -> Iterator[str]:
    library = ctypes.CDLL(str(next(Path(obelysk.__file__).parent.glob("*obelysk_verify.*"))))
    for name, case in CASES.items():
        folder = GOLDEN / case["model"]
        registration = (folder / "registered.obr").read_bytes()
        proof = (GOLDEN / case["proof"]).read_bytes()
        options = " ".join(key if value is True else f"{key}={value}" for key, value in case["options"].items())
        verdict = call_c(library, "obelysk_verify_with_options", registration, proof, options.encode())
        model = call_c(library, "obelysk_model", registration)
        result: dict[str, Any] = {"verify_with_options": verdict}
        if not options and "texts" not in case:
            result |= {"model": model, "inspect": call_c(library, "obelysk_inspect", proof)}
            for function in ("verify", "verify_hidden", "verify_with_draws", "verify_hidden_with_draws"):
                result[function] = {"digest": call_c(library, f"obelysk_{function}", registration, proof).get("digest")}
        if "texts" in case:
            files = {file: (folder / file).read_bytes() for file in obelysk.MODEL_FILES if (folder / file).exists()}
            request = {key: verdict[key] for key in ("ids", "sequences", "scored")} | {
                "manifest": model["manifest"],
                "files": [{"name": file, "bytes": len(content)} for file, content in files.items()],
                "expected": case["texts"],
                "named_ids": verdict["ids"][-1:],
                "time": 0,
            }
            result["check_texts"] = call_c(library, "obelysk_check_texts", json.dumps(request).encode(), b"".join(files.values()))
        yield from flatten(f"{name}: $", result)


def node(script: Path) -> Iterator[str]:
    output = json.loads(subprocess.run(["node", script, CASES_FILE, GOLDEN], stdout=subprocess.PIPE, check=True).stdout)
    yield from output["declarations"]
    for name, result in output["results"].items():
        yield from flatten(f"{name}: $", result)
