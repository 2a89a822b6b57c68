"""Lists what the Python package, the C library and the Node package offer, as lines with one fact each."""

import ctypes
import dataclasses
import inspect
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import obelysk

CASES_FILE = Path(__file__).resolve().with_name("cases.json")
CASES: dict[str, Any] = json.loads(CASES_FILE.read_text())
GOLDEN = CASES_FILE.parents[2] / "golden"
# A stored response, the files of its model, its proof, and by name the requests with which it is verified.
EXCHANGE: dict[str, Any] = json.loads((GOLDEN / "schema-1/receipts.jsonl").read_text(encoding="utf-8"))
RESPONSE_MODEL = GOLDEN / "74861ab/home/models/drawn"
RESPONSE_PROOF = (GOLDEN / "schema-1/p.obk").read_bytes()
REQUESTS = {"response": EXCHANGE["request"], "other request": EXCHANGE["request"] | {"response_format": None}}
# The last turn of a stored conversation with the same model, the conversation's proof, and the key that signed its receipts.
TURN: dict[str, Any] = json.loads((GOLDEN / "conversation-1/receipts.jsonl").read_text(encoding="utf-8").splitlines()[-1])
(CONVERSATION_PROOF,) = (file.read_bytes() for file in GOLDEN.glob("conversation-1/serve/proofs-2/*.obk"))
LOG_KEY = (GOLDEN / "conversation-1/serve/log/key.pub").read_text().strip()
# A later release may add codes and known models, so each has a line of its own.
SET_KEYS = {"warning_codes", "warningCodes", "known_models"}
# Messages may be reworded, more fields verified, and the security level analysed more tightly, so only their types are frozen.
TYPE_ONLY_KEYS = {"reason", "unusable", "unverified", "warnings", "security_bits", "securityBits"}
# The last digits of a logarithm depend on the platform.
DECIMALS = 5
LENGTH_BYTES = 4
CACHE_BYTES = 1 << 26


def flatten(path: str, value: object) -> Iterator[str]:
    """Yields a line for each value inside a result, so that a later release can add fields."""
    name = path.rpartition(".")[2]
    if name in TYPE_ONLY_KEYS:
        yield f"{path} is {type(value).__name__}"
    elif name in SET_KEYS and isinstance(value, list):
        yield f"{path} is list"
        yield from (f"{path} has {item}" for item in value)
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


def python_responses() -> Iterator[str]:
    response = EXCHANGE["response"]
    model_id = response["obelysk"]["model_id"]
    verify = partial(obelysk.verify_response, files=RESPONSE_MODEL, strict=False)
    for name, request in REQUESTS.items():
        result: object
        try:
            result = verify(request, response, model_id, proofs=[RESPONSE_PROOF])
        except obelysk.Rejected as error:
            result = {"raises": type(error).__name__, **vars(error)}
        yield from flatten(f"{name}: $", result)
    bodies = (TURN["request"], TURN["response"])
    verified = verify(*bodies, model_id, proofs=[CONVERSATION_PROOF], log_key=LOG_KEY)
    yield from flatten("conversation: $", verified)
    yield from flatten("receipt: $", obelysk.verify_receipt(*bodies, LOG_KEY, model_id=model_id))
    yield from flatten("package: $.known_models", [f"{m.preset} {m.release} {m.model_id}" for m in obelysk.known_models()])


def python() -> Iterator[str]:
    yield from python_declarations()
    yield from python_responses()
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


def call_c(library: ctypes.CDLL, name: str, *inputs: bytes | ctypes.c_void_p) -> dict[str, Any]:
    """Calls a function by its symbol, as a C program does. Bytes are passed as a pointer and a length."""
    function = library[name]
    function.restype = ctypes.c_void_p
    arguments: list[object] = []
    for value in inputs:
        arguments += [value, ctypes.c_size_t(len(value))] if isinstance(value, bytes) else [value]
    address = function(*arguments)
    length = int.from_bytes(ctypes.string_at(address, LENGTH_BYTES), "little")
    response: dict[str, Any] = json.loads(ctypes.string_at(address + LENGTH_BYTES, length))
    library.obelysk_free(ctypes.c_void_p(address), ctypes.c_size_t(LENGTH_BYTES + length))
    return response


def c_responses(library: ctypes.CDLL) -> Iterator[str]:
    paths = (RESPONSE_MODEL / file for file in ("registered.obr", *obelysk.MODEL_FILES))
    files = {path.name: path.read_bytes() for path in paths if path.exists()}
    call = {
        "model_id": EXCHANGE["response"]["obelysk"]["model_id"],
        "options": {"tolerance": 0, "unfinished": False, "weights_checked": True, "strict": False},
        "files": [{"name": file, "bytes": len(content)} for file, content in files.items()],
        "proofs": [len(RESPONSE_PROOF)],
    }
    contents = b"".join([*files.values(), RESPONSE_PROOF])
    for name, request in REQUESTS.items():
        bodies = (json.dumps(body).encode() for body in (call, request, EXCHANGE["response"]))
        yield from flatten(f"{name}: $", call_c(library, "obelysk_verify_response", *bodies, contents))
    turn = [json.dumps(TURN[part]).encode() for part in ("request", "response")]
    call |= {"options": {"log_key": LOG_KEY, "strict": False}, "proofs": [len(CONVERSATION_PROOF)]}
    contents = b"".join([*files.values(), CONVERSATION_PROOF])
    yield from flatten("conversation: $", call_c(library, "obelysk_verify_response", json.dumps(call).encode(), *turn, contents))
    receipt_call = json.dumps({"options": call["options"]}).encode()
    yield from flatten("receipt: $", call_c(library, "obelysk_verify_receipt", receipt_call, *turn))
    known = call_c(library, "obelysk_known_models")["models"]
    yield from flatten("package: $.known_models", [f"{m['preset']} {m['release']} {m['model_id']}" for m in known])


def c_options(options: dict[str, Any]) -> str:
    """Spells options as `obelysk_verify_with_options` takes them. A list repeats its option."""
    pairs = ((key, item) for key, value in options.items() for item in (value if isinstance(value, list) else [value]))
    return " ".join(key if value is True else f"{key}={str(value).lower()}" for key, value in pairs)


def c_cache(library: ctypes.CDLL) -> Iterator[str]:
    case = CASES["groups"]
    inputs = [(GOLDEN / case["model"] / "registered.obr").read_bytes(), (GOLDEN / case["proof"]).read_bytes(), b"strict=false"]
    library.obelysk_cache_new.restype = ctypes.c_void_p
    cache = ctypes.c_void_p(library.obelysk_cache_new(ctypes.c_size_t(CACHE_BYTES)))
    for state in ("empty", "filled"):
        yield from flatten(f"{state} cache: $.digest", call_c(library, "obelysk_verify_with_cache", cache, *inputs)["digest"])
    library.obelysk_cache_free(cache)


def c_library() -> Iterator[str]:
    library = ctypes.CDLL(os.environ["C_LIBRARY"])
    yield from c_responses(library)
    yield from c_cache(library)
    for name, case in CASES.items():
        folder = GOLDEN / case["model"]
        registration = (folder / "registered.obr").read_bytes()
        proof = (GOLDEN / case["proof"]).read_bytes()
        options = c_options(case["options"])
        verdict = call_c(library, "obelysk_verify_with_options", registration, proof, options.encode())
        model = call_c(library, "obelysk_model", registration)
        result: dict[str, Any] = {"verify_with_options": verdict}
        if options == "strict=false" and "texts" not in case:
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
            contents = b"".join(files.values())
            result["check_texts"] = call_c(library, "obelysk_check_texts", json.dumps(request).encode(), contents)
            all_options = case["options"] | case["texts"]
            words = call_c(library, "obelysk_proof_options", json.dumps(all_options).encode())["options"]
            call = {key: request[key] for key in ("manifest", "files", "time")} | {
                "options": all_options,
                "verdict": call_c(library, "obelysk_verify_with_options", registration, proof, words.encode()),
            }
            result["check_verdict"] = call_c(library, "obelysk_check_verdict", json.dumps(call).encode(), contents)
        yield from flatten(f"{name}: $", result)


def node(script: Path) -> Iterator[str]:
    output = json.loads(subprocess.run(["node", script, CASES_FILE, GOLDEN], stdout=subprocess.PIPE, check=True).stdout)
    yield from output["declarations"]
    for name, result in output["results"].items():
        yield from flatten(f"{name}: $", result)
