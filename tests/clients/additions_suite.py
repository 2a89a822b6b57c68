"""Tests the fields that a recorder adds, against a server that only echoes. `additions.test.js` does so in Node."""

import asyncio
import json
import re
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import httpx
import httpx2
import obelysk
import openai

TABLE = json.loads((Path(__file__).resolve().parents[2] / "protocol/bindings/tests/additions.json").read_bytes())
SAMPLED = json.dumps({"model": "new", "temperature": 1})
CLIENTS = (httpx.Client, httpx.AsyncClient, httpx2.Client, httpx2.AsyncClient)


class Echo(BaseHTTPRequestHandler):
    """Has `statuses` for its next responses to each method, where 0 drops the connection."""

    statuses: ClassVar[dict[str, list[int]]] = {}
    received: ClassVar[dict[str, list[str]]] = {}

    def do_GET(self) -> None:
        """Lists the models."""
        self.respond(f"{self.path} {self.headers['authorization']}", json.dumps(TABLE["models"]).encode())

    def do_POST(self) -> None:
        """Repeats the body."""
        body = self.rfile.read(int(self.headers["content-length"]))
        self.respond(body.decode(), body)

    def respond(self, note: str, body: bytes) -> None:
        """Notes a request, and writes its response."""
        self.received[self.command].append(note)
        statuses = self.statuses.get(self.command)
        if status := statuses.pop(0) if statuses else 200:
            self.send_response(status)
            for name, value in {"content-length": len(body), "location": "/moved", "retry-after-ms": 1}.items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keeps the tests' output short."""


class Server(ThreadingHTTPServer):
    """Accepts all requests of the table at once."""

    request_queue_size = 64


SERVER = Server(("127.0.0.1", 0), Echo)
URL = f"http://127.0.0.1:{SERVER.server_port}/v1"


def start(statuses: dict[str, list[int]] | None = None, **options: Any) -> obelysk.Recorder:
    """Resets the server, and returns a new recorder."""
    Echo.statuses, Echo.received = statuses or {}, {"GET": [], "POST": []}
    return obelysk.Recorder("0" * 64, **options)


def post_together(recorder: obelysk.Recorder, client_class: Any, cases: list[dict[str, str]]) -> list[str]:
    """Sends the cases at the same time, and returns the responses. The credentials belong to the client."""
    client = recorder.attach(client_class(auth=("a", "b"), follow_redirects=True))

    def post(case: dict[str, str]) -> Any:
        return client.post(f"{URL}/{case.get('route', 'chat/completions')}?a=b", content=case["given"].encode())

    async def post_async() -> list[Any]:
        async with client:
            return await asyncio.gather(*map(post, cases))

    if hasattr(client, "aclose"):
        return [response.text for response in asyncio.run(post_async())]
    with client, ThreadPoolExecutor(4) as pool:
        return [response.text for response in pool.map(post, cases)]


class Additions(unittest.TestCase):
    """The level, the salt and the seed."""

    def test_nothing_else_changes_and_the_recording_has_them(self) -> None:
        """The server is asked once, with the request's credentials."""
        for client_class in CLIENTS:
            recorder = start()
            for case, body in zip(TABLE["cases"], post_together(recorder, client_class, TABLE["cases"]), strict=True):
                pattern = re.sub("NONCE|SALT", "[0-9a-f]{32}", re.escape(case.get("sent", case["given"]))).replace("SEED", r"\d+")
                self.assertRegex(body, rf"\A{pattern}\Z")
            self.assertCountEqual([exchange.request.decode() for exchange in recorder.exchanges], Echo.received["POST"])
            self.assertEqual(Echo.received["GET"], ["/v1/models?a=b Basic YTpi"])

    def test_a_retry_has_the_same_seed(self) -> None:
        """Every other request has a new one, also if it is the same."""
        recorder = start({"POST": [503, 0]})
        with openai.OpenAI(base_url=URL, api_key="key", http_client=recorder.attach(openai.DefaultHttpxClient())) as client:
            for _ in range(2):
                client.completions.with_raw_response.create(model="new", prompt="Hi", temperature=1)
        post_together(recorder, httpx.AsyncClient, [{"given": SAMPLED}] * 2)
        seeds = [json.loads(body)["seed"] for body in Echo.received["POST"]]
        self.assertEqual([seeds.index(seed) for seed in seeds], [0, 0, 0, 3, 4, 5])
        self.assertLess(max(seeds), 1 << 53)

    def test_a_salt_belongs_to_one_recorder_or_its_folder(self) -> None:
        """A server continues only proofs with the same salt."""
        cases = [{"given": '{"model":"continues"}'}] * 2
        with tempfile.TemporaryDirectory() as folder:
            bodies = [
                body for kept in ((), (), folder, folder) for body in post_together(start(checkpoints=kept), httpx.Client, cases)
            ]
        salts = [json.loads(body)["cache_salt"] for body in bodies]
        self.assertEqual([salts.index(salt) for salt in salts], [0, 0, 2, 2, 4, 4, 4, 4])

    def test_a_request_goes_on_without_the_list_of_models(self) -> None:
        """The server is asked again only after a passing failure."""
        for client_class in CLIENTS[:2]:
            for statuses, questions, levels in (([404], 1, 0), ([307], 1, 0), ([0, 503], 3, 2), ([500] * 3, 3, 0)):
                bodies = post_together(start({"GET": statuses}), client_class, [{"given": SAMPLED}] * 4)
                found = (len(Echo.received["GET"]), sum("oldest_verifier" in body for body in bodies))
                self.assertEqual(found, (questions, levels))

    def test_add_fields_turns_all_this_off(self) -> None:
        """The server is not asked for its models either."""
        self.assertEqual(post_together(start(add_fields=False), httpx.Client, [{"given": SAMPLED}]), [SAMPLED])
        self.assertEqual(Echo.received["GET"], [])


if __name__ == "__main__":
    threading.Thread(target=SERVER.serve_forever, daemon=True).start()
    unittest.main()
