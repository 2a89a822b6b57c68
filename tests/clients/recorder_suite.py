"""Tests that the recorder misses no answer, with a proxy in front of the server that changes, breaks or redirects responses.

Usage: recorder_suite.py BASE_URL MODEL_ID [TEST...]   (the id of `planner`; see planner_model.py)
"""

import asyncio
import gzip
import json
import sys
import threading
import time
import unittest
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, ClassVar

import httpx
import httpx2
import obelysk
import openai

BASE, MODEL_ID, *TESTS = sys.argv[1:]
CHAT: dict[str, Any] = {"model": "planner", "messages": [{"role": "user", "content": "Hi"}]}


class Proxy(BaseHTTPRequestHandler):
    """Forwards requests, and applies the next of `faults` to each answer."""

    faults: ClassVar[list[str]] = []
    bodies: ClassVar[list[tuple[bytes, bytes]]] = []
    downloads: ClassVar[list[tuple[str, str]]] = []

    def do_GET(self) -> None:
        """Sends a download, or the false answer to which a redirect leads."""
        self.downloads.append((self.path, self.headers["authorization"]))
        self.send(200, self.bodies[-1][1].replace(b"Ok.", b"No.") if self.path == "/moved" else self.forward(None))

    def do_POST(self) -> None:
        """Sends an answer."""
        request = self.rfile.read(int(self.headers["content-length"] or 0))
        body = self.forward(request)
        if self.path.startswith("/proofs/"):
            return self.send(200, body)
        self.bodies.append((request, body))
        match self.faults.pop(0) if self.faults else "":
            case "gzip":
                self.send(200, gzip.compress(body), {"content-encoding": "gzip"})
            case "changed":
                self.send(200, body.replace(b"Ok.", b"No.").replace(b'"O"', b'"N"'))
            case "broken":
                self.send(200, body[: len(body) // 2], {"content-length": str(len(body))})
            case "whole":
                self.send(200, self.forward(json.dumps(CHAT).encode()))
            case "empty":
                self.send(200, b"")
            case "busy":
                self.send(503, b"{}", {"retry-after-ms": "1"})
            case "redirect":
                self.send(303, body, {"location": "/moved"})
            case _:
                self.send(200, body)

    def forward(self, body: bytes | None) -> bytes:
        """Returns the body of the server's response."""
        with urllib.request.urlopen(
            urllib.request.Request(BASE + self.path, body, {"content-type": "application/json"})
        ) as reply:
            return reply.read()

    def send(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        """Writes a response."""
        self.send_response(status)
        for name, value in ({"content-type": "application/json", "content-length": str(len(body))} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keeps the tests' output short."""


PROXY = ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
URL = f"http://127.0.0.1:{PROXY.server_port}"


def recorded_client(*faults: str, http_client: Any = None, **options: Any) -> tuple[obelysk.Recorder, openai.OpenAI]:
    """Returns a recorder and its client, whose next responses have these faults."""
    Proxy.faults, Proxy.bodies, Proxy.downloads = list(faults), [], []
    recorder = obelysk.Recorder(MODEL_ID, weights_checked=True, **options)
    return recorder, openai.OpenAI(
        base_url=URL, api_key="key", http_client=recorder.attach(http_client or openai.DefaultHttpxClient())
    )


def contents(recorder: obelysk.Recorder) -> list[str | None]:
    """Returns the proved texts."""
    return [step.choices[0].message.content for step in recorder.verify()]


class Recording(unittest.TestCase):
    """What is recorded, and what is downloaded."""

    def test_all_kinds_of_client_record_the_bytes(self) -> None:
        """Both versions of httpx are synchronous or not, and their responses are compressed, streamed or read by a hook."""

        async def ask_async(http_client: Any) -> None:
            async with openai.AsyncOpenAI(base_url=URL, api_key="key", http_client=http_client) as client:
                await client.chat.completions.create(**CHAT)
                self.assertTrue([chunk async for chunk in await client.chat.completions.create(**CHAT, stream=True)])

        for library in (httpx, httpx2):
            started = time.time()
            recorder, client = recorded_client("gzip", "gzip", "gzip", http_client=library.Client())
            reading = recorder.attach(library.Client(event_hooks={"response": [library.Response.read]}))
            client.with_options(http_client=reading).chat.completions.create(**CHAT)
            self.assertGreater(client.chat.completions.with_raw_response.create(**CHAT).elapsed.total_seconds(), 0)
            list(client.chat.completions.create(**CHAT, stream=True))
            asyncio.run(ask_async(recorder.attach(library.AsyncClient())))
            self.assertEqual([(exchange.request, exchange.response) for exchange in recorder.exchanges], Proxy.bodies)
            self.assertTrue(all(started <= exchange.sent_at <= time.time() for exchange in recorder.exchanges))
            self.assertEqual(contents(recorder), ["Ok."] * 5)

    def test_nothing_is_downloaded_twice(self) -> None:
        """Later steps reuse the model's files, and earlier steps their verdicts. Downloads have the request's key."""
        recorder, client = recorded_client()
        for count in (1, 2):
            client.chat.completions.create(**CHAT)
            self.assertEqual(contents(recorder), ["Ok."] * count)
        files = [path for path, _ in Proxy.downloads if "wait=" not in path]
        self.assertEqual(sorted(files), sorted(set(files)))
        self.assertEqual({key for _, key in Proxy.downloads}, {"Bearer key"})

    def test_failed_attempts_that_the_client_repeats_are_left_out(self) -> None:
        """The client has taken no answer from them."""
        recorder, client = recorded_client("busy", "broken")
        client.chat.completions.create(**CHAT)
        self.assertEqual((len(Proxy.bodies), contents(recorder)), (3, ["Ok."]))


class Failures(unittest.TestCase):
    """No answer that a client may have used passes unverified."""

    def test_a_changed_answer_is_rejected(self) -> None:
        """The error names its exchange, at every attempt."""
        for stream in (False, True):
            recorder, client = recorded_client("", "changed", "")
            for _ in range(3):
                list(client.chat.completions.create(**CHAT, stream=stream))
            for _ in range(2):
                self.assertRaisesRegex(obelysk.Rejected, "^exchange 2 of 3: .*content", recorder.verify)

    def test_a_part_of_a_stream_counts(self) -> None:
        """A broken stream fails, and so does one without any event, even if its body is the true answer."""
        recorder, client = recorded_client("broken")
        self.assertRaises(openai.APIConnectionError, list, client.chat.completions.create(**CHAT, stream=True))
        self.assertRaisesRegex((obelysk.Rejected, ValueError), "^exchange 1 of 1", recorder.verify)
        for fault in ("empty", "whole"):
            recorder, client = recorded_client(fault)
            self.assertEqual(list(client.chat.completions.create(**CHAT, stream=True)), [])
            self.assertRaisesRegex((obelysk.Rejected, ValueError), "^exchange 1 of 1", recorder.verify)

    def test_a_redirect_hides_no_answer(self) -> None:
        """The redirect's own body is the true answer, but the client reads the target's."""
        recorder, client = recorded_client("redirect")
        self.assertEqual(client.chat.completions.create(**CHAT).choices[0].message.content, "No.")
        self.assertRaisesRegex(obelysk.RequestFailed, "redirects", recorder.verify)

    def test_a_warning_is_a_rejection_unless_it_is_allowed(self) -> None:
        """The server cannot obey `typical_p`."""
        for options in ({}, {"allow": ["ignored_parameter"]}, {"strict": False}):
            recorder, client = recorded_client(**options)
            client.chat.completions.create(**CHAT, extra_body={"typical_p": 0.5})
            try:
                outcome = ("accepted", recorder.verify()[0].warning_codes)
            except obelysk.Rejected as error:
                outcome = ("rejected", error.warning_codes)
            self.assertEqual(outcome, ("accepted" if options else "rejected", ["ignored_parameter"]))

    def test_mistakes_are_errors(self) -> None:
        """A recorder that was never attached must not report success."""
        self.assertRaisesRegex(ValueError, "no answer was recorded", obelysk.Recorder(MODEL_ID).verify)
        self.assertRaises(TypeError, obelysk.Recorder(MODEL_ID).attach, openai.OpenAI(base_url=URL, api_key="key"))
        self.assertRaises(TypeError, obelysk.Recorder, MODEL_ID, stritc=True)


if __name__ == "__main__":
    threading.Thread(target=PROXY.serve_forever, daemon=True).start()
    unittest.main(argv=[sys.argv[0], *TESTS])
