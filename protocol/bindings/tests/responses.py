"""Writes the table of honest and false API responses on which all verifiers must agree, with the CLI's verdicts.

Arguments: the obelysk binary, and an output folder that does not exist yet. OBELYSK_LONG=1 adds more random requests.
"""

import copy
import json
import os
import random
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import scripted_model

RANDOM_REQUESTS = 150 if os.environ.get("OBELYSK_LONG") else 10
ROUTES = {"messages": "chat/completions", "prompt": "completions", "input": "responses"}
USER = {"role": "user", "content": "Hi"}
FUNCTION = {"name": "pay", "parameters": {"type": "object", "properties": {"euros": {"type": "integer"}}}}
CHAT = {"messages": [USER]}
TOOLS = CHAT | {"tools": [{"type": "function", "function": FUNCTION}]}
RESPONSES = {"input": "Hi", "tools": [{"type": "function", **FUNCTION}]}
SAMPLED = {"temperature": 1.5, "max_tokens": 14}
WARNINGS = ["server_seed", "server_time", "early_cutoff", "waived_parameter", "ignored_parameter"]
"""The codes that the cases can give. The CLI has no option that allows all."""
Json = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """A request and a response, and the CLI's exit code: 0 accepted, 1 rejected, 2 unusable."""

    name: str
    request: Json
    response: Any
    proofs: list[str] = field(default_factory=list)
    options: Json = field(default_factory=dict)
    code: int = 0
    says: str = ""
    """A pattern of the reason, the error or the warnings."""


def named_requests(nonce: Json) -> dict[str, Json]:
    """Return the requests from which the false cases are made."""
    return {
        "plain": CHAT,
        "call": TOOLS | {"return_token_ids": True},
        "streamed call": TOOLS | {"stream": True, "stream_options": {"include_usage": True}},
        "streamed reasoning": CHAT | {"stream": True, "max_tokens": 2},
        "streamed chat": CHAT | {"stream": True},
        "dated": TOOLS | {"chat_template_kwargs": {"dated": True}},
        "cut": {"prompt": "Ho", "max_tokens": 5},
        "whole": {"prompt": "Ha"},
        "seeded": CHAT | SAMPLED | {"seed": 7, "top_k": 5},
        "unseeded": {"prompt": "Hu"} | SAMPLED,
        "nonce": CHAT | SAMPLED | nonce | {"n": 2},
        "logprobs": CHAT | {"logprobs": True, "top_logprobs": 2},
        "echo": {"prompt": "Hi", "echo": True, "logprobs": 2, "max_tokens": 2},
        "responses": RESPONSES,
        "streamed responses": RESPONSES | {"stream": True},
    }


def random_request(seed: int, nonce: Json) -> Json:
    """Combine a prompt, template variables, sampling, a way to stop and a form of response."""
    choose = random.Random(seed).choice
    parts = {"role": "user", "content": [{"type": "text", "text": text} for text in "aü"]}
    prompts: list[Json] = [
        {"messages": [{"role": "developer", "content": "No"}, parts]},
        {"messages": [USER, {"role": "assistant", "content": "A "}], "continue_final_message": True},
        {"prompt": ["a", "b"]},
        {"prompt": [72, 105]},
        TOOLS,
        RESPONSES,
    ]
    request = choose(prompts) | {"stream": choose([False, True]), "return_token_ids": choose([False, True])}
    if "prompt" not in request:
        request["chat_template_kwargs"] = {"dated": choose([False, True]), "thinking": choose([False, True])}
    if "input" not in request and choose([False, True]):
        request |= {"logprobs": 2} if "prompt" in request else {"logprobs": True, "top_logprobs": 2}
    request |= choose([{}, {}, {"temperature": 1.5, "seed": seed}, {"temperature": 1.5, **nonce}])
    request["stop"] = choose([[], ["fé"], [" now!", 'euros": 5'], ["<|note|>"], ["Not"], ["é n"]])
    request["max_output_tokens" if "input" in request else "max_tokens"] = choose([1, 5, 7, 10, 12, 16, 16])
    return request


def events(body: str) -> list[Json]:
    """Parse a stream."""
    return [json.loads(data) for data in re.findall(r"^data: (\{.*)$", body, re.MULTILINE)]


@contextmanager
def serve(program: list[str], folder: Path) -> Iterator[Callable[..., bytes]]:
    """Run a server, and yield a function that sends it a request."""
    options = ["--model", "scripted", "--listen", "127.0.0.1:0", "--state", str(folder / "state"), "--batch-wait", "1s"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with subprocess.Popen([*program, "serve", *options], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout
            address = next(found[0] for line in process.stdout if (found := re.search(r'http[^"]+/v1', line.decode())))

            def send(path: str, body: Json | None = None) -> bytes:
                data = None if body is None else json.dumps(body).encode()
                request = urllib.request.Request(f"{address}/{path}", data, {"content-type": "application/json"})
                with opener.open(request, timeout=90) as response:
                    return bytes(response.read())

            yield send
        finally:
            process.kill()


def honest_cases(send: Callable[..., bytes], folder: Path) -> Iterator[Case]:
    """Yield the server's responses with their proofs. All are requested first, so that they share proofs."""
    nonce = {"seed_key": json.loads(send("models/scripted"))["obelysk"]["seed_key"], "seed_nonce": "0123456789abcdef"}
    requests = named_requests(nonce) | {f"random {seed}": random_request(seed, nonce) for seed in range(RANDOM_REQUESTS)}
    requests = {name: {"model": "scripted", **request} for name, request in requests.items()}
    bodies = [send(next(ROUTES[key] for key in request if key in ROUTES), request).decode() for request in requests.values()]
    for (name, request), body in zip(requests.items(), bodies, strict=True):
        proofs = set()
        for proof in set(re.findall(r"prf_\w+", body)):
            states = (json.loads(send(f"proofs/{proof}?wait=60")) for _ in range(10))
            path = folder / next(f"{state['file_blake3']}.obk" for state in states if state["state"] == "proved")
            path.write_bytes(send(f"proofs/{proof}/proof.obk"))
            proofs.add(str(path))
        says = "tried many seeds" if name == "unseeded" else "" if "chat_template_kwargs" in request else "^$"
        case = Case(name, request, events(body) if request.get("stream") else json.loads(body), sorted(proofs), says=says)
        yield case
        if name.startswith("streamed"):
            yield replace(case, name=f"body of {name}", response=body)


def changed_requests(honest: dict[str, Case]) -> Iterator[Case]:
    """Yield true responses as answers to other requests."""
    changes: list[tuple[str, Json, int, str]] = [
        ("plain", {"messages": [{"role": "user", "content": "Hi!"}]}, 1, "prompt"),
        ("whole", {"stop": "Caf"}, 1, "continues after"),
        ("whole", {"max_tokens": 3}, 1, "continues after"),
        ("whole", {"logprobs": 0}, 1, "lacks the requested"),
        ("logprobs", {"top_logprobs": 20}, 1, "lacks the requested"),
        ("seeded", {"seed": 8}, 1, "temperature, seed"),
        ("seeded", {"top_k": 6}, 1, "temperature, seed"),
        ("seeded", {"temperature": 1}, 1, "temperature, seed"),
        ("unseeded", {"temperature": 0}, 1, "temperature, seed"),
        ("nonce", {"seed_nonce": "fedcba9876543210"}, 1, "signature is not valid"),
        ("nonce", {"n": 1}, 1, "choices is"),
        ("cut", {"max_tokens": 6}, 0, "chose where to cut"),
        ("plain", {"bad_words": ["a"]}, 0, "did not obey the request's `bad_words`"),
        ("plain", {"temperature": 1}, 1, "temperature, seed"),
        ("nonce", {"top_k": 2}, 1, "temperature, seed"),
        ("responses", {"temperature": 3}, 2, "temperature"),
        ("plain", {"prompt": "Hi"}, 2, "exactly one of"),
        ("responses", {"previous_response_id": "resp_1"}, 2, "repeat the earlier items"),
    ]
    for name, change, code, says in changes:
        yield replace(honest[name], name=f"{name}, asked {change}", request=honest[name].request | change, code=code, says=says)


def changed_responses(honest: dict[str, Case]) -> Iterator[Case]:
    """Yield responses with parts added, removed or moved. `test_responses.py` changes single values."""

    def message(response: Json) -> Any:
        return response["choices"][0]["message"]

    def piece(**delta: object) -> Json:
        return {**honest["streamed call"].response[1], "choices": [{"index": 0, "delta": delta}]}

    changes: list[tuple[str, str, Callable[[Any], object], str]] = [
        ("plain", "null content", lambda r: message(r).update(content=None), "content is null"),
        ("plain", "added call", lambda r: message(r).update(function_call={"name": "pay"}), "function_call"),
        ("plain", "list as refusal", lambda r: message(r).update(refusal=[]), "refusal"),
        ("cut", "almost 5 tokens", lambda r: r["usage"].update(completion_tokens=5 - 1e-10), "usage"),
        ("plain", "other model", lambda r: r["obelysk"].update(model_id="0" * 64), "from the model"),
        ("call", "no calls", lambda r: message(r).pop("tool_calls"), "tool_calls is null"),
        ("nonce", "no signature", lambda r: r.pop("obelysk"), "seed signature"),
        ("dated", "other time", lambda r: r.update(created=r["created"] + 86400), "prompt"),
        ("streamed call", "text after the end", lambda r: r.append(piece(content="!")), "is finished"),
        ("streamed call", "typed chunk", lambda r: r[1].update(type="x"), "has a `type`"),
        ("streamed call", "parsed content", lambda r: r.insert(1, piece(parsed=1)), "parsed"),
        ("streamed call", "second role", lambda r: r.insert(1, piece(role="system")), "conflict in `role`"),
        ("streamed call", "two pieces in a chunk", lambda r: r[0]["choices"].extend(r.pop(1)["choices"]), "at most one"),
        ("streamed call", "usage twice", lambda r: r.append(r[-1]), "conflict in `usage`"),
        ("streamed call", "no finish reason", lambda r: r.pop(-2), "ends before"),
        ("streamed responses", "event left out", lambda r: r.pop(4), "events"),
    ]
    for name, what, change, says in changes:
        response = copy.deepcopy(honest[name].response)
        change(response)
        yield replace(honest[name], name=f"{name}, {what}", response=response, code=1, says=says)
    plain, stream, dated = honest["plain"], honest["streamed call"], honest["dated"]
    # The reason quotes a key as it is spelt, so all verifiers must get the same bytes.
    escaped = json.dumps(plain.response).replace('"role"', '"\\u001b[2K\u202e": 1, "role"')
    yield replace(plain, name="escape sequence", response=escaped, code=1, says=r"^[ -~]+$")
    declined = plain.response | {"obelysk": plain.response["obelysk"] | {"ignored": ["temperature"]}}
    yield Case("sampling declined", plain.request | {"temperature": 1}, declined, plain.proofs, says="not obey.*temperature")
    chat = honest["streamed chat"]
    chunks = [
        chunk | {"obelysk": chunk["obelysk"] | {"ignored": ["temperature"]}} if "obelysk" in chunk else chunk
        for chunk in chat.response
    ]
    yield Case("sampling declined in a stream", chat.request | {"temperature": 1}, chunks, chat.proofs, says="temperature")
    yield replace(plain, name="time given, but not in the prompt", options={"sent_at": plain.response["created"]})
    start = replace(stream, name="beginning", response=stream.response[:3], options={"unfinished": True}, says="beginning")
    yield start
    yield replace(start, name="false beginning", response=[*start.response, piece(content="!")], code=1, says="content")
    hidden = copy.deepcopy(stream.response)
    choice = hidden[1]["choices"][0]
    choice["delta"] = {"$serde_json::private::RawValue": json.dumps(choice["delta"])}
    yield replace(stream, name="piece that only serde_json reads", response=hidden, code=2, says="must be a JSON object")
    yield replace(stream, name="no response", response=None, code=2, says="must be a JSON object")
    yield replace(dated, name="time not given", says="the server chose it")
    yield replace(dated, name="time given", options={"sent_at": dated.response["created"] - 5}, says="five minutes")
    yield replace(dated, name="other time given", options={"sent_at": dated.response["created"] - 301}, code=1, says="301")


def strict_cases(honest: dict[str, Case], log_key: str) -> Iterator[Case]:
    """Yield responses under the defaults, and the options `allow` and `log_key`."""
    plain, unseeded = honest["plain"], honest["unseeded"]
    yield replace(plain, name="strict and signed", options={"log_key": log_key})
    yield replace(unseeded, name="strict with a warning", code=1, says="server_seed")
    yield replace(unseeded, name="strict with an allowed warning", options={"allow": ["server_seed"]})
    unsigned = plain.response | {"obelysk": plain.response["obelysk"] | {"receipt": None}}
    yield replace(plain, name="no receipt", response=unsigned, options={"log_key": log_key}, code=1, says="receipt")


def false_proofs(program: list[str], folder: Path, honest: dict[str, Case]) -> Iterator[Case]:
    """Yield a damaged proof, and a valid one of a text that the model only scored."""
    cut, damaged, scored = honest["cut"], folder / "damaged.obk", folder / "scored.obk"
    damaged.write_bytes(Path(cut.proofs[0]).read_bytes()[:-1])
    yield replace(cut, name="damaged proof", proofs=[str(damaged)], code=1, says="")
    arguments = ["score", "--model", "scripted", "--prompt", "Ho", "--continuation", "Sell!", "--out", str(scored)]
    subprocess.run([*program, *arguments], capture_output=True, timeout=60, check=True)
    response = cut.response | {"choices": [cut.response["choices"][0] | {"text": "Sell!"}]}
    yield Case("scored text", cut.request, response, [str(scored)], {"tolerance": 1}, 1, "outside the tolerance")


def row(program: list[str], folder: Path, case: Case) -> Json:
    """Return a case with the CLI's verdict, and exit unless that is the expected one."""
    request, response = folder / "request.json", folder / "response.json"
    request.write_text(json.dumps(case.request))
    response.write_text(case.response if isinstance(case.response, str) else json.dumps(case.response))
    command = [*program, "verify", case.proofs[0], "--model=scripted", f"--prompt-from={request}", f"--response={response}"]
    command += [f"--extra-proof={proof}" for proof in case.proofs[1:]]
    options = dict(case.options)
    if not options.pop("strict", True):
        options["allow"] = WARNINGS
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        command += [flag] if value is True else [f"{flag}={item}" for item in (value if isinstance(value, list) else [value])]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    verdict = json.loads(result.stdout or "{}")
    said = result.stderr if result.returncode > 1 else verdict["reason"] or " ".join(verdict["warnings"])
    if result.returncode != case.code or not re.search(case.says, said):
        sys.exit(f"{case.name}, {case.request}: exit code {result.returncode}, expected {case.code} and /{case.says}/\n{said}")
    if verdict.get("reason"):
        verdict["reason"] = verdict["reason"].replace("pass --allow", "allow")
    # These are about the command's own files. The packages have a checkpoint for each choice.
    for key in ("checkpoint", "inherited_tokens", "trusted_checkpoints"):
        verdict.pop(key, None)
    return asdict(case) | {"verdict": verdict}


def main(path: str, folder: Path) -> None:
    """Write the proofs and `responses.json`."""
    program = [path, "--home", str(folder / "home"), "--json"]
    scripted_model.write(folder / "scripted", scripted_model.Model())
    register = ["model", "register", str(folder / "scripted"), "--name", "scripted", "--weights", "int16"]
    subprocess.run([*program, *register], stdout=subprocess.DEVNULL, timeout=120, check=True)
    with serve(program, folder) as send:
        honest = {case.name: case for case in honest_cases(send, folder)}
        log_key = json.loads(send("models/scripted"))["obelysk"]["log_key"]
    message = honest["call"].response["choices"][0]["message"]
    assert message["reasoning"] and message["content"] == "Café now." and len(message["tool_calls"]) == 1, message
    cases = [*honest.values(), *changed_requests(honest), *changed_responses(honest), *false_proofs(program, folder, honest)]
    cases = [replace(case, options=case.options | {"strict": False}) for case in cases]
    cases += strict_cases(honest, log_key)
    rows = [row(program, folder, case) | {"honest": case.name in honest} for case in cases]
    print(f"{len(rows)} responses, {sum(case.code == 0 for case in cases)} of them accepted by {path}")
    table = {"folder": str(folder / "home" / "models" / "scripted"), "model_id": rows[0]["verdict"]["model_id"], "rows": rows}
    (folder / "responses.json").write_text(json.dumps(table | {"log_key": log_key}))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
