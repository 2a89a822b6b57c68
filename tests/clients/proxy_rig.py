"""Starts the proxy, and a relay between it and a server. Tests and the benchmark watch or change the traffic there."""

import json
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx

CHAT = "/v1/chat/completions"


class Relay(ThreadingHTTPServer):
    """Forwards requests to a server. `answer` gives the parts of each chat's stream."""

    def __init__(self, address: str) -> None:
        """Listen on a free port."""
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.client = httpx.Client(base_url=address.removesuffix("/v1"), timeout=120, trust_env=False)
        self.answer: Callable[[bytes], Iterable[bytes]] = lambda body: [self.ask(body)]
        self.chats: list[dict[str, Any]] = []
        self.proof_downloads = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def ask(self, body: bytes) -> bytes:
        """Return the server's own stream for a chat request."""
        return self.forward("POST", CHAT, body).raise_for_status().content

    def forward(self, method: str, path: str, body: bytes) -> httpx.Response:
        """Return the server's response to any request."""
        return self.client.request(method, path, content=body, headers={"content-type": "application/json"})


class Forwarder(BaseHTTPRequestHandler):
    """Handles one request to the relay."""

    server: Relay
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        """Forward a request."""
        body = self.rfile.read(int(self.headers["content-length"] or 0))
        if self.path == CHAT:
            self.server.chats.append(json.loads(body))
            self.respond(200, "text/event-stream", self.server.answer(body))
            return
        self.server.proof_downloads += "/proof.obk" in self.path
        response = self.server.forward(self.command, self.path, body)
        self.respond(response.status_code, response.headers["content-type"], [response.content])

    def do_GET(self) -> None:
        """Forward a request."""
        self.do_POST()

    def respond(self, status: int, content_type: str, parts: Iterable[bytes]) -> None:
        """Write a response, which ends with the connection."""
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.end_headers()
        # The proxy closes a stream that it refuses.
        with suppress(ConnectionError):
            for part in parts:
                self.wfile.write(part)

    def log_message(self, *_: object) -> None:
        """Keep the output short."""


@dataclass(frozen=True)
class Proxy:
    """A running proxy."""

    address: str
    pid: int
    log: Path


@contextmanager
def running(command: list[str], folder: Path) -> Iterator[Proxy]:
    """Run a proxy whose `command` prints JSON, with its state and its log in a folder."""
    log = folder / "log"
    arguments = [*command, "--listen", "127.0.0.1:0", "--state", str(folder / "state")]
    with log.open("w") as errors, subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=errors) as process:
        try:
            line = process.stdout.readline() if process.stdout else b""
            if b'"address"' not in line:
                raise RuntimeError(f"the proxy did not start: {log.read_text()}")
            yield Proxy(json.loads(line)["address"], process.pid, log)
        finally:
            process.terminate()
