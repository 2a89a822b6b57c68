"""Runs `obelysk serve` in front of llama-server, verifies its answers, and audits it before and after a swap to 4 bits.

Usage: llama_suite.py OBELYSK MODEL FOLDER, where FOLDER has the GGUF files that `run` makes.
"""

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

OBELYSK, MODEL, FOLDER = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
WORK = FOLDER / "work"
KEY = secrets.token_hex(16)
TIMEOUT_S = 900
# The model continues with crabs, each of which takes three tokens. llama.cpp streams only the id of the third.
CRABS = "🦀🦀🦀 🦀🦀🦀 🦀"
STORIES = ["The lighthouse keeper", "To make lentil soup,", "The Roman Empire fell because", "Dear landlord,"]
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url: str, body: object = None, key: str = "") -> bytes:
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {key}"} if key else {})
    data = None if body is None else json.dumps(body).encode()
    with OPENER.open(urllib.request.Request(url, data, headers), timeout=TIMEOUT_S) as response:
        return bytes(response.read())


def obelysk(*args: object, code: int = 0) -> Any:
    command = [OBELYSK, "--home", "home", "--json", *map(str, args), "--model", str(MODEL)]
    result = subprocess.run(command, cwd=WORK, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert result.returncode == code, result
    return json.loads(result.stdout)


@contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, cwd=WORK, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def llama_server(weights: str, port: int) -> Iterator[None]:
    model = str(FOLDER / f"smollm2-{weights}.gguf")
    command = ["llama-server", "-m", model, "--host", "127.0.0.1", "--port", str(port), "-c", "1024", "-np", "1", "-t", "1"]
    with (WORK / f"{weights}.log").open("w") as log, running([*command, "--api-key", KEY], stdout=log, stderr=log) as process:
        for _ in range(TIMEOUT_S):
            assert process.poll() is None, f"llama-server exited: see {log.name}"
            try:
                fetch(f"http://127.0.0.1:{port}/health")
                break
            except OSError:
                time.sleep(0.2)
        yield


def complete(address: str, prompt: str, max_tokens: int, **options: object) -> Any:
    request = {"model": MODEL.name, "prompt": prompt, "max_tokens": max_tokens, "return_token_ids": True}
    return json.loads(fetch(f"{address}/completions", request | options))


def audit(code: int) -> Any:
    seeds = ["--allow-seeds", "any"]
    verdict = obelysk("audit", "--randomness", secrets.token_hex(16), "--evaluate", "--tolerance", 1, *seeds, code=code)
    print("audit", "passed" if verdict["holds"] else "failed", verdict["gaps"])
    return verdict


def check_honest_engine(address: str, upstream: str) -> None:
    crabs = complete(address, CRABS, 12)["choices"][0]
    request = {"prompt": crabs["prompt_token_ids"], "n_predict": 6, "temperature": 0, "return_tokens": True}
    direct = json.loads(fetch(f"{upstream}/completion", request, KEY))
    assert crabs["token_ids"][:6] == direct["tokens"] and "🦀" in direct["content"], (crabs, direct)

    sampled = complete(address, STORIES[0], 24, temperature=1, seed=7, prove=True)
    assert sampled["obelysk"]["ignored"] == [] and sampled["obelysk"]["upstream"] == "llama.cpp", sampled
    text = sampled["choices"][0]["text"]
    assert text != complete(address, STORIES[0], 24)["choices"][0]["text"]
    url = f"{address}/proofs/{sampled['id']}"
    while (proof := json.loads(fetch(f"{url}?wait=30")))["state"] in ("queued", "proving"):
        pass
    assert proof["state"] == "proved", proof
    (WORK / "p.obk").write_bytes(fetch(f"{url}/proof.obk"))
    expected = ["--prompt", STORIES[0], "--completion", text, "--temperature", 1, "--seed", 7, "--max-tokens", 24]
    assert obelysk("verify", "p.obk", "--tolerance", 1, *expected)["accepted"]
    print("verified", repr(text))
    complete(address, STORIES[1], 100)
    audit(code=0)


def main() -> None:
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    upstream = f"http://127.0.0.1:{port}"
    serve = [OBELYSK, "--home", "home", "--json", "serve", "--model", str(MODEL), "--port", "0", "--upstream", upstream]
    serve += ["--prove", "requested", "--batch-wait", "1s"]
    with ExitStack() as honest_engine:
        honest_engine.enter_context(llama_server("q8_0", port))
        with running(serve, stdout=subprocess.PIPE, env=os.environ | {"OBELYSK_UPSTREAM_KEY": KEY}) as server:
            assert server.stdout is not None
            address = json.loads(server.stdout.readline())["address"]
            check_honest_engine(address, upstream)
            honest_engine.close()
            with llama_server("q4_k_m", port):
                for story in STORIES:
                    complete(address, story, 100)
            gaps = audit(code=1)["gaps"]
            assert gaps["mean"] > gaps["allowed_mean"], gaps


if __name__ == "__main__":
    main()
