"""Tests that the recorder misses no answer, with a proxy in front of the server that changes, breaks or redirects responses.

Usage: recorder_suite.py BASE_URL MODEL_ID [TEST...]   (the id of `planner`; see planner_model.py)
"""

import asyncio
import gzip
import itertools
import json
import re
import sys
import tempfile
import threading
import time
import unittest
import urllib.request
import zlib
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import anthropic
import httpx
import httpx2
import obelysk
import openai

BASE, MODEL_ID, *TESTS = sys.argv[1:]
CHAT: dict[str, Any] = {"model": "planner", "messages": [{"role": "user", "content": "Hi"}]}
CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
CONTENT_TYPES = json.loads((Path(__file__).resolve().parents[2] / "protocol/bindings/tests/content_types.json").read_bytes())


class Proxy(BaseHTTPRequestHandler):
    """Forwards requests, and applies the next of `faults` to each answer."""

    faults: ClassVar[list[str]] = []
    bodies: ClassVar[list[tuple[bytes, bytes]]] = []
    downloads: ClassVar[list[tuple[str, str]]] = []
    false_state: ClassVar[Callable[[], dict[str, Any] | None] | None] = None
    """Returns what to send instead of a proof's state."""

    def do_GET(self) -> None:
        """Sends a download, or the false answer to which a redirect leads."""
        self.downloads.append((self.path, self.headers["authorization"]))
        if Proxy.false_state and "wait=" in self.path and (state := Proxy.false_state()):
            return self.send(200, json.dumps(state).encode())
        self.send(200, self.bodies[-1][1].replace(b"Ok.", b"No.") if self.path == "/moved" else self.forward(None))

    def do_POST(self) -> None:
        """Sends an answer."""
        request = self.rfile.read(int(self.headers["content-length"] or 0))
        body = self.forward(request)
        if "/proofs/" in self.path:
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
        url = BASE + self.path.removeprefix("/v1")
        with urllib.request.urlopen(urllib.request.Request(url, body, {"content-type": "application/json"})) as reply:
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
    Proxy.faults, Proxy.bodies, Proxy.downloads, Proxy.false_state = list(faults), [], [], None
    recorder = obelysk.Recorder(MODEL_ID, weights_checked=True, **options)
    return recorder, openai.OpenAI(
        base_url=URL, api_key="key", http_client=recorder.attach(http_client or openai.DefaultHttpxClient())
    )


def replaying_client(*responses: httpx.Response, **options: Any) -> tuple[obelysk.Recorder, httpx.Client]:
    """Returns a recorder and its client, which gets these responses and true downloads."""
    recorder = obelysk.Recorder(MODEL_ID, weights_checked=True, add_fields=False, **options)
    upcoming = iter(responses)
    server = httpx.HTTPTransport(limits=httpx.Limits(max_keepalive_connections=0))

    def respond(request: httpx.Request) -> httpx.Response:
        is_download = request.method == "GET" or "/proofs/" in request.url.path
        return server.handle_request(request) if is_download else next(upcoming)

    return recorder, recorder.attach(httpx.Client(transport=httpx.MockTransport(respond)))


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

    def test_a_type_with_another_reading_is_rejected(self) -> None:
        """The body is the true answer, and the recorder is not strict."""
        body = httpx.post(f"{BASE}/chat/completions", json=CHAT).content
        for outcome, cases in CONTENT_TYPES.items():
            for values in cases:
                response = httpx.Response(200, headers=[("content-type", value) for value in values], content=body)
                recorder, client = replaying_client(response, strict=False)
                client.post(f"{BASE}/chat/completions", json=CHAT)
                if outcome == "accepted":
                    self.assertEqual(contents(recorder), ["Ok."])
                else:
                    self.assertRaisesRegex(obelysk.Rejected, "Content-Type", recorder.verify)

    def test_a_stream_is_decompressed_as_the_client_did(self) -> None:
        """After a first chunk of one byte, httpx expects zlib's format. It would take the whole body for raw deflate."""
        request = CHAT | {"stream": True}
        deflated = zlib.compress(httpx.post(f"{BASE}/chat/completions", json=request).content)[2:-4]
        headers = {"content-type": "text/event-stream", "content-encoding": "deflate"}
        recorder, client = replaying_client(httpx.Response(200, headers=headers, content=iter([deflated[:1], deflated[1:]])))
        self.assertRaises(httpx.DecodingError, client.post, f"{BASE}/chat/completions", json=request)
        self.assertRaises(httpx.DecodingError, recorder.verify)

    def test_a_warning_is_a_rejection_unless_it_is_allowed(self) -> None:
        """Without the added fields, the server chooses the seed."""
        for options in ({}, {"allow": ["server_seed"]}, {"strict": False}):
            recorder, client = recorded_client(add_fields=False, **options)
            client.chat.completions.create(**CHAT, temperature=0.5)
            try:
                outcome = ("accepted", recorder.verify()[0].warning_codes)
            except obelysk.Rejected as error:
                outcome = ("rejected", error.warning_codes)
            self.assertEqual(outcome, ("accepted" if options else "rejected", ["server_seed"]))

    def test_mistakes_are_errors(self) -> None:
        """A recorder that was never attached must not report success."""
        self.assertRaisesRegex(ValueError, "no answer was recorded", obelysk.Recorder(MODEL_ID).verify)
        self.assertRaises(TypeError, obelysk.Recorder(MODEL_ID).attach, openai.OpenAI(base_url=URL, api_key="key"))
        self.assertRaises(TypeError, obelysk.Recorder, MODEL_ID, stritc=True)


class OtherApis(unittest.TestCase):
    """Anthropic's Messages, and the references of the Responses API."""

    def test_anthropics_client_runs_a_tool(self) -> None:
        """The second turn is a sampled stream. Counting tokens gives no answer, and downloads have the key of `x-api-key`."""
        recorder, _ = recorded_client()
        client = anthropic.Anthropic(base_url=URL, api_key="key", http_client=recorder.attach(anthropic.DefaultHttpxClient()))
        request = CHAT | {"tools": [{"name": "weather", "input_schema": CITY}]}
        count = client.messages.count_tokens(**request).input_tokens
        first = client.messages.create(**request, max_tokens=50)
        call = first.content[-1]
        result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": call.id, "content": "Rain"}]}
        history = {"messages": [*CHAT["messages"], {"role": "assistant", "content": first.content}, result]}
        with client.messages.stream(**request | history, max_tokens=50, extra_body={"temperature": 0.2}) as stream:
            text = stream.get_final_text()
        calling, last = (step.choices[0] for step in recorder.verify())
        self.assertEqual([(made.id, json.loads(made.arguments)) for made in calling.message.tool_calls], [(call.id, call.input)])
        self.assertEqual((calling.prompt_tokens, last.message.content), (count, text))
        self.assertEqual(last.seed, json.loads(recorder.exchanges[1].request)["seed"])
        self.assertEqual({key for path, key in Proxy.downloads if path != "/v1/models"}, {"Bearer key"})

        def verify_first() -> obelysk.VerifiedResponse:
            return obelysk.verify_response(recorder.exchanges[0].request, first, MODEL_ID, server=client)

        self.assertEqual(verify_first().choices[0].message, calling.message)
        call.input["city"] = "Rome"
        self.assertRaisesRegex(obelysk.Rejected, "Rome", verify_first)

    def test_references_are_resolved_from_verified_responses_only(self) -> None:
        """No proof is ready when `verify` begins."""
        recorder, client = recorded_client()
        request: dict[str, Any] = {"model": "planner", "tools": [{"type": "function", "name": "weather", "parameters": CITY}]}
        first = client.responses.create(**request, input="Oslo?")
        result = {"type": "function_call_output", "call_id": first.output[-1].call_id, "output": "Rain"}
        request |= {"input": [result], "previous_response_id": first.id}
        second = client.responses.create(**request)
        earlier, last = recorder.verify()
        self.assertEqual(last.choices[0].message.content, second.output_text)
        self.assertRaisesRegex(ValueError, "stored items", verify_last, recorder)
        self.assertEqual(verify_last(recorder, stored_items=earlier.stored_items).message, last.choices[0].message)

    def test_an_id_has_one_meaning(self) -> None:
        """The server chooses a response's id. It may repeat a whole response, but not only its id."""
        requests = [{"model": "planner", "input": text, "prove": True} for text in ("Hi", "Bye")]
        replies = [httpx.post(f"{BASE}/responses", json=request) for request in requests]
        proofs = {obelysk.Client(BASE).wait(reply.json(), for_response=True) for reply in replies}
        first, second = (reply.text for reply in replies)
        first_digits, second_digits = (re.findall(r'"prf_(\w+)"', body)[0] for body in (first, second))
        second = second.replace(second_digits, first_digits)
        responses = (httpx.Response(200, json=json.loads(body)) for body in (first, first, second))
        recorder, client = replaying_client(*responses, proofs=proofs)
        for request in (requests[0], *requests):
            client.post(f"{BASE}/responses", json=request)
        self.assertRaisesRegex(obelysk.Rejected, "^exchange 3 of 3: the id .* earlier response", recorder.verify)


class Chat:
    """A chat that no other test has had."""

    def __init__(self) -> None:
        """Starts with a system prompt that is long enough to be inherited."""
        self.messages = [{"role": "system", "content": f"{time.time_ns()} " * 5}]

    def next(self, **fields: Any) -> dict[str, Any]:
        """Returns the next turn's request."""
        request = {"model": "planner", "messages": [*self.messages, {"role": "user", "content": "Go on."}], **fields}
        self.messages = [*request["messages"], {"role": "assistant", "content": "Ok."}]
        return request


def fetched_proofs() -> list[str]:
    """Returns the paths of the proofs that were downloaded since the last call."""
    downloads, Proxy.downloads = Proxy.downloads, []
    return [path for path, _ in downloads if "/proof.obk" in path]


def verify_last(recorder: obelysk.Recorder, **options: Any) -> obelysk.VerifiedChoice:
    """Verifies a recorder's last exchange without its checkpoints."""
    last = recorder.exchanges[-1]
    return obelysk.verify_response(last.request, last.response, MODEL_ID, server=URL, **options).choices[0]


class Continuation(unittest.TestCase):
    """Steps whose proofs continue each other."""

    def test_each_step_is_verified_on_arrival_and_costs_its_new_tokens(self) -> None:
        """Neither a stream, sampling nor an asynchronous client changes that."""
        recorder, client = recorded_client(verify_each=True)
        chat = Chat()

        async def ask_async() -> None:
            http_client = recorder.attach(openai.DefaultAsyncHttpxClient())
            async with openai.AsyncOpenAI(base_url=URL, api_key="key", http_client=http_client) as other:
                await other.chat.completions.create(**chat.next())

        steps: list[Callable[[], Any]] = [
            lambda: client.chat.completions.create(**chat.next()),
            lambda: self.assertTrue(list(client.chat.completions.create(**chat.next(stream=True)))),
            lambda: client.chat.completions.create(**chat.next(temperature=0.2)),
            lambda: asyncio.run(ask_async()),
        ]
        for step in steps:
            step()
            self.assertEqual(len(fetched_proofs()), 1)
        choices = [verdict.choices[0] for verdict in recorder.verify()]
        self.assertEqual(Proxy.downloads, [])
        # A text's last token has no row.
        rows = [choice.prompt_tokens + choice.completion_tokens - 1 for choice in choices]
        self.assertEqual([choice.inherited_tokens for choice in choices], [0, *rows[:-1]])

    def test_only_the_missing_proofs_are_fetched(self) -> None:
        """Checkpoints come from a folder or a list. Without any, the whole chain fits the memory for two proofs."""
        chat = Chat()
        with tempfile.TemporaryDirectory() as folder:
            for _ in range(4):
                recorder, client = recorded_client(checkpoints=folder)
                client.chat.completions.create(**chat.next())
                last = recorder.verify()[0].choices[0]
                (path,) = fetched_proofs()
            files = sorted(Path(folder).glob("*.obc"), key=lambda file: file.stat().st_size)
            checkpoints = [obelysk.Checkpoint(file.stem, file.read_bytes()) for file in files]
            self.assertEqual(checkpoints[-1], last.checkpoint)
            data = checkpoints[2].data
            # Cut off by a crash, with a damaged token, and with a damaged security level.
            for damaged in (b"", data[:44] + b"\xff" + data[45:], data[:-36] + bytes(4) + data[-32:]):
                files[2].write_bytes(damaged)
                self.assertEqual((verify_last(recorder, checkpoints=folder), len(fetched_proofs())), (last, 2))
            Path(folder).chmod(0o777)
            self.assertRaisesRegex(ValueError, "other users", obelysk.Recorder, MODEL_ID, checkpoints=folder)
        proof = httpx.get(BASE + path).content
        replies = {name: httpx.get(f"{BASE}/models/planner/{name}") for name in ("registered.obr", *obelysk.MODEL_FILES)}
        model = {name: reply.content for name, reply in replies.items() if reply.is_success}
        room = sum(map(len, model.values())) + 2 * len(proof)
        for known, count in ((checkpoints[2:3], 1), (checkpoints[:1], 3), ([], 4)):
            found = verify_last(recorder, checkpoints=known, files=model, max_bytes=room)
            self.assertEqual((found, len(fetched_proofs())), (last, count))

        self.assertEqual(obelysk.inspect(proof).needs_checkpoint, checkpoints[2].id)
        verifiers: list[Callable[..., Any]] = [
            lambda **options: verify_last(recorder, proofs=[proof], **options),
            lambda **options: obelysk.verify(proof, model["registered.obr"], **options),
        ]
        for verify in verifiers:
            found = verify(checkpoints=checkpoints)
            self.assertEqual((found.checkpoint, found.inherited_tokens), (last.checkpoint, last.inherited_tokens))
            with self.assertRaises(obelysk.NeedsCheckpoint) as needs:
                verify(checkpoints=checkpoints[:2])
            self.assertEqual(needs.exception.id, checkpoints[2].id)
            forged = obelysk.Checkpoint(checkpoints[2].id, checkpoints[1].data)
            self.assertRaisesRegex(ValueError, "those of another", verify, checkpoints=[forged])

    def test_a_false_step_reaches_no_client_and_ends_the_run(self) -> None:
        """Later requests do not reach the server."""
        for stream in (False, True):
            recorder, client = recorded_client("changed", verify_each=True)
            for _ in range(2):
                self.assertRaisesRegex(obelysk.Rejected, "content", client.chat.completions.create, **CHAT, stream=stream)
            self.assertEqual(len(Proxy.bodies), 1)
            self.assertRaises(obelysk.Rejected, recorder.verify)

    def test_an_endless_chain_is_refused(self) -> None:
        """None of its proofs is downloaded. Large states reach the limit sooner."""
        recorder, client = recorded_client()
        client.chat.completions.create(**CHAT)
        parents = ({"id": f"prf_{number}", "checkpoint": f"{number:064x}"} for number in itertools.count())
        Proxy.false_state = lambda: {"state": "proved", "continued": {"parent": next(parents)}, "reason": " " * 20_000}
        self.assertRaisesRegex(obelysk.RequestFailed, "too many", recorder.verify)
        self.assertEqual(fetched_proofs(), [])

    def test_the_default_timeout_follows_progress(self) -> None:
        """Each pause between polls takes 400 s here."""
        recorder, client = recorded_client()
        client.chat.completions.create(**CHAT)
        pauses: list[float] = []
        clock = mock.Mock(sleep=pauses.append, monotonic=lambda: time.monotonic() + 400 * sum(pauses))

        def verify_after(*progress: int, **options: Any) -> obelysk.VerifiedChoice:
            states = iter([{"state": "proving", "progress": value} for value in progress])
            Proxy.false_state = lambda: next(states, None)
            with mock.patch("obelysk._download.time", clock):
                return verify_last(recorder, **options)

        self.assertEqual(verify_after(1, 2, 3, 4).message.content, "Ok.")
        self.assertRaisesRegex(obelysk.RequestFailed, "no progress in 600 s; set `timeout`", verify_after, 1, 2, 2, 2)
        self.assertRaisesRegex(obelysk.RequestFailed, "`timeout` allows 600 s", verify_after, 1, 2, 3, 4, timeout=600)


if __name__ == "__main__":
    threading.Thread(target=PROXY.serve_forever, daemon=True).start()
    unittest.main(argv=[sys.argv[0], *TESTS])
