"""Serves the golden response's files on loopback until its input closes, and misbehaves as the base URL says.

It prints the cases as JSON: each has a `server`, a `timeout`, and the `error` and `message` that a verifier must give.
"""

import contextlib
import gzip
import itertools
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

GOLDEN = Path(__file__).resolve().parents[3] / "tests" / "golden" / "response-1"
FILES = ("manifest.json", "registered.obr", "tokenizer.json", "state.json", "proof.obk")
MESSAGES = {
    **{f"{fault}/{file}": "larger than the limit" for fault in ("endless", "huge") for file in FILES},
    **{f"wrong/{file}": "is not the|invalid proof state" for file in FILES},
    "expanding/tokenizer.json": "larger than the limit",
    "charset/state.json": "another charset",
    "redirect/manifest.json": "307",
    "refusal/manifest.json": r"401 [^\x1b]+no key",
    "oversized/state.json": "would exceed",
    "failed/state.json": "failed",
    "drip/manifest.json": "timed out",
    "queued/state.json": "timed out",
    "away/state.json": "503",
}
RESTART = itertools.cycle(("closed", "away", "cut", ""))
"""The faults of successive requests while a server restarts."""


class Handler(BaseHTTPRequestHandler):
    """Applies one fault to one file."""

    def do_GET(self) -> None:
        """Send a file, or a proof's state."""
        _, fault, faulty_file, *_, name = self.path.partition("?")[0].split("/")
        name = "state.json" if name.startswith("prf_") else name
        with contextlib.suppress(OSError):
            self.respond(fault if name == faulty_file else "", (GOLDEN / name).read_bytes())

    def respond(self, fault: str, body: bytes) -> None:
        """Write a response with this fault."""
        head = "200 OK"
        fault = next(RESTART) if fault == "restart" else fault
        match fault:
            case "closed":
                return
            case "away":
                head = "503 Service Unavailable"
            case "cut":
                head += f"\r\nContent-Length: {len(body)}"
                body = body[:-1]
            case "huge":
                head += f"\r\nContent-Length: {1 << 40}"
            case "gzip" | "expanding":
                head += "\r\nContent-Encoding: gzip"
                body = gzip.compress(body if fault == "gzip" else bytes(1 << 20))
            case "charset":
                head += "\r\nContent-Type: application/json; charset=utf-8\r\nContent-Type: application/json; charset=utf-7"
            case "wrong":
                body = body[::-1]
            case "redirect":
                head = f"307 Moved\r\nLocation: {self.path.replace('redirect', 'none')}"
            case "refusal":
                head, body = "401 Unauthorized", json.dumps({"error": {"message": "\x1b[2Kno key"}}).encode()
            case "oversized":
                body = json.dumps(json.loads(body) | {"file_bytes": 1 << 40}).encode()
            case "failed" | "queued":
                body = json.dumps({"state": fault}).encode()
        self.wfile.write(f"HTTP/1.0 {head}\r\n".encode())
        while fault == "drip":
            self.wfile.write(b"x")
            time.sleep(0.05)
        self.wfile.write(b"\r\n" + body)
        while fault == "endless":
            self.wfile.write(bytes(1 << 16))


def main() -> None:
    """Print the cases, and serve."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    url = f"http://127.0.0.1:{server.server_port}"
    cases = [
        {
            "server": f"{url}/{path}",
            "timeout": 1 if message in ("timed out", "503") else 60,
            "error": "NotProved" if message == "failed" else "RequestFailed",
            "message": message + ".*`timeout` allows 1 s" * (message == "timed out"),
        }
        for path, message in MESSAGES.items()
    ]
    threading.Thread(target=server.serve_forever, daemon=True).start()
    honest = [f"{url}/gzip/tokenizer.json", f"{url}/restart/proof.obk"]
    print(json.dumps({"golden": str(GOLDEN), "honest": honest, "cases": cases}), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
