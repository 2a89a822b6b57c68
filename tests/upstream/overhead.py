"""Measures what `obelysk serve --upstream` adds to an engine's time to the first token, and what it takes from its throughput.

Usage: python3 tests/upstream/overhead.py ENGINE_URL SERVE_URL [ROUNDS [TOKENS]]

Each round streams the same greedy completion from the engine and through `serve`, in alternating order, and the medians of
the differences are printed. No proofs are requested, because they would compete with the engine for the processor.
"""

import json
import statistics
import sys
import time
import urllib.request
from dataclasses import dataclass

PROMPT = "The lighthouse keeper climbed the stairs, and"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass(frozen=True)
class Timing:
    first_token_s: float
    tokens_per_s: float


class Server:
    """A server with OpenAI's API and one model."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/").removesuffix("/v1") + "/v1"
        with OPENER.open(f"{self.url}/models") as response:
            self.model = json.load(response)["data"][0]["id"]

    def stream(self, max_tokens: int) -> Timing:
        body = {"model": self.model, "prompt": PROMPT, "max_tokens": max_tokens, "temperature": 0, "top_k": 1}
        body |= {"stream": True, "stream_options": {"include_usage": True}, "prove": False}
        request = urllib.request.Request(
            f"{self.url}/completions", json.dumps(body).encode(), {"content-type": "application/json"}
        )
        text_times = []
        tokens = 0
        start = time.perf_counter()
        with OPENER.open(request) as response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                event = json.loads(line.removeprefix(b"data: "))
                if any(choice["text"] for choice in event["choices"]):
                    text_times.append(time.perf_counter() - start)
                tokens = (event.get("usage") or {}).get("completion_tokens", tokens)
        return Timing(text_times[0], tokens / (time.perf_counter() - start))


def main(engine_url: str, serve_url: str, rounds: str = "20", tokens: str = "64") -> None:
    engine, proxy = Server(engine_url), Server(serve_url)
    # The first request fills the engine's prompt cache.
    proxy.stream(1)
    timings: dict[Server, list[Timing]] = {engine: [], proxy: []}
    for number in range(int(rounds)):
        for server in (engine, proxy) if number % 2 else (proxy, engine):
            timings[server].append(server.stream(int(tokens)))
    for name, server in (("engine", engine), ("serve", proxy)):
        first_ms = 1000 * statistics.median(timing.first_token_s for timing in timings[server])
        rate = statistics.median(timing.tokens_per_s for timing in timings[server])
        print(f"{name:<8} first token after {first_ms:.1f} ms, {rate:.1f} tokens/s")
    pairs = list(zip(timings[engine], timings[proxy], strict=True))
    delay_ms = 1000 * statistics.median(proxied.first_token_s - direct.first_token_s for direct, proxied in pairs)
    loss = statistics.median(1 - proxied.tokens_per_s / direct.tokens_per_s for direct, proxied in pairs)
    print(f"added delay {delay_ms:.1f} ms, loss of throughput {loss:.1%}")


if __name__ == "__main__":
    if not 3 <= len(sys.argv) <= 5:
        sys.exit(__doc__)
    main(*sys.argv[1:])
