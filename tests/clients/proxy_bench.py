"""Measures the delay that the proxy adds to a streamed token, and its memory over many steps. It needs Linux.

Usage: proxy_bench.py BASE_URL MODEL_ID STEPS PROXY...
The server has the model of planner_model.py. PROXY is `obelysk-proxy --json`, or `obelysk --json proxy`.
"""

import itertools
import json
import os
import re
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
from proxy_rig import Proxy, Relay, running

TOKENS = 1000
STEPS_PER_CONVERSATION = 10
MESSAGES = [{"role": "user", "content": "Hi"}]
REQUESTS: dict[str, dict[str, Any]] = {
    "chat/completions": {"messages": MESSAGES},
    "responses": {"input": "Hi"},
    "messages": {"messages": MESSAGES, "max_tokens": TOKENS},
}


class Replayer(Relay):
    """Asks the server only once for each answer and proof, because proving takes far longer than verifying."""

    def __init__(self, address: str) -> None:
        """Start without any response."""
        super().__init__(address)
        self.responses: dict[tuple[str, bytes], httpx.Response] = {}
        self.answer = lambda body: [re.sub(rb'"created":\d+', b'"created":%d' % time.time(), self.ask(body))]

    def forward(self, method: str, path: str, body: bytes) -> httpx.Response:
        """Repeat any response but the state of an unfinished proof."""
        response = self.responses.get((path, body)) or super().forward(method, path, body)
        if not path.startswith("/v1/proofs/") or "/proof.obk" in path or response.json()["state"] == "proved":
            self.responses[path, body] = response
        return response


def cpu_seconds(proxy: Proxy) -> float:
    """Return the CPU time of all of a process's threads."""
    fields = Path(f"/proc/{proxy.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(proxy: Proxy, field: str = "VmRSS") -> float:
    """Return the resident memory, or with `VmHWM` its peak."""
    return int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{proxy.pid}/status").read_text())[0]) / 1024


def token_delays_ms(relay: Relay, url: str, request: dict[str, Any]) -> list[float]:
    """Return the time from the relay's write to the client's read, for tokens that are sent one at a time."""
    arrived = threading.Semaphore(0)
    chunk = {
        "id": "chatcmpl-" + "0" * 32,
        "object": "chat.completion.chunk",
        "choices": [{"index": 0, "delta": {"content": "@"}}],
    }
    event = f"data: {json.dumps(chunk)}\n\n".encode()
    sent: list[float] = []

    def answer(_: bytes) -> Iterator[bytes]:
        for _token in range(TOKENS):
            time.sleep(0.002)
            sent.append(time.perf_counter())
            yield event
            arrived.acquire()

    relay.answer = answer
    delays: list[float] = []
    with httpx.stream("POST", url, json={"model": "any", "stream": True, **request}, timeout=60) as response:
        for line in response.iter_lines():
            if '"@"' in line:
                delays.append(1000 * (time.perf_counter() - sent[-1]))
                arrived.release()
            if len(delays) == TOKENS:
                break
    return delays


def describe(delays: list[float]) -> str:
    """Return the median and the 99th percentile."""
    return f"median {statistics.median(delays):.2f} ms, 99% {statistics.quantiles(delays, n=100)[-1]:.2f} ms"


def measure_delay(relay: Relay, proxy: Proxy) -> None:
    """Print the delay without the proxy, and through it in each API."""
    print(f"direct: {describe(token_delays_ms(relay, f'{relay.url}/chat/completions', {}))}")
    for route, request in REQUESTS.items():
        started = cpu_seconds(proxy)
        delays = token_delays_ms(relay, f"{proxy.address}/{route}", request)
        print(f"{route}: {describe(delays)}, CPU {1000 * (cpu_seconds(proxy) - started) / TOKENS:.2f} ms per token", flush=True)


def measure_endless_stream(relay: Relay, proxy: Proxy) -> None:
    """Print the cost of refusing a stream that has as much text as the limits allow."""
    chunk = {"choices": [{"index": 0, "delta": {"content": "word " * 1000}}]}
    relay.answer = lambda _: itertools.repeat(f"data: {json.dumps(chunk)}\n\n".encode())
    started = time.perf_counter()
    error = httpx.post(f"{proxy.address}/chat/completions", json={"messages": MESSAGES}, timeout=60).json()["error"]
    seconds = time.perf_counter() - started
    print(f"endless stream: {error['code']} after {seconds:.1f} s, peak {resident_mib(proxy, 'VmHWM'):.1f} MiB")


def measure_memory(proxy: Proxy, steps: int) -> None:
    """Repeat a conversation whose steps refer to the previous response, and print the memory."""
    previous = None
    with httpx.Client(timeout=600) as client:
        for step in range(1, steps + 1):
            request = {"model": "any", "input": f"Step {step % STEPS_PER_CONVERSATION}", "previous_response_id": previous}
            response = client.post(f"{proxy.address}/responses", json=request).raise_for_status().json()
            previous = response["id"] if step % STEPS_PER_CONVERSATION else None
            if step % 100 == 0:
                print(f"{step} steps: {resident_mib(proxy):.1f} MiB, CPU {cpu_seconds(proxy) / step:.3f} s per step", flush=True)


def main(address: str, model_id: str, steps: str, *program: str) -> None:
    """Take each measurement with a new proxy."""
    with tempfile.TemporaryDirectory() as folder:
        with Relay(address) as relay, running([*program, relay.url, "--model", model_id], Path(folder)) as proxy:
            measure_delay(relay, proxy)
            measure_endless_stream(relay, proxy)
        with Replayer(address) as relay, running([*program, relay.url, "--model", model_id], Path(folder)) as proxy:
            measure_memory(proxy, int(steps))


if __name__ == "__main__":
    main(*sys.argv[1:])
