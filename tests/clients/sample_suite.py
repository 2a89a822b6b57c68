"""Tests a recorder's sample against a server whose proofs a transport withholds or damages. `sample_suite.mjs` does so in Node.

Usage: sample_suite.py BASE_URL MODEL_ID [TEST...]   (the id of `planner`; see planner_model.py)
"""

import asyncio
import json
import shutil
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anthropic
import httpx
import obelysk
import openai

BASE, MODEL_ID, *TESTS = sys.argv[1:]
GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "recorder-sample-1"
RARE = "0.0001%"
"""With this share, a test's turns after the first are drawn with a probability of about 10^-5."""


def chat(text: str = "Hi", **fields: Any) -> dict[str, Any]:
    """Returns a request."""
    return {"model": "planner", "messages": [{"role": "user", "content": text}], **fields}


class Server(httpx.BaseTransport):
    """Passes requests on, and changes the responses as a test says."""

    def __init__(self) -> None:
        """Starts honest."""
        self.inner = httpx.HTTPTransport(limits=httpx.Limits(max_keepalive_connections=0))
        self.asked: list[dict[str, Any]] = []
        self.demands: list[httpx.Request] = []
        self.instead_of_proof: Callable[[], httpx.Response] | None = None
        self.change: Callable[[str, bytes], bytes] = lambda _, body: body

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Responds to one request."""
        path = request.url.path
        if "/proofs/" in path:
            self.demands.append(request)
            if instead := self.instead_of_proof:
                return instead()
        elif request.method == "POST":
            self.asked.append(json.loads(request.read()))
        response = self.inner.handle_request(request)
        body = self.change(path, response.read())
        return httpx.Response(response.status_code, headers={"content-type": response.headers["content-type"]}, content=body)


def start(share: str, **options: Any) -> tuple[obelysk.Recorder, openai.OpenAI, Server]:
    """Returns a recorder with its client."""
    server, recorder = Server(), obelysk.Recorder(MODEL_ID, sample=share, weights_checked=True, **options)
    http_client = recorder.attach(httpx.Client(transport=server))
    return recorder, openai.OpenAI(base_url=BASE, api_key="secret", max_retries=0, http_client=http_client), server


def counts(recorder: obelysk.Recorder) -> tuple[int, int, int, int]:
    """Returns the numbers of a report."""
    report = recorder.sample_report()
    return report.answers, report.demanded, report.proved, report.overdue


def wait_until(condition: Callable[[], object]) -> None:
    """Waits for the recorder's thread. `run` limits the time."""
    while not condition():
        time.sleep(0.05)


def queued() -> httpx.Response:
    """Returns the state of a proof that never comes."""
    return httpx.Response(200, json={"state": "queued"})


class Samples(unittest.TestCase):
    """Each test has its own recorder."""

    def test_only_drawn_turns_of_every_api_are_demanded(self) -> None:
        """No turn waits for a proof, and references follow signed responses."""
        recorder, client, server = start(RARE)
        server.instead_of_proof = queued
        self.assertEqual(client.chat.completions.create(**chat()).choices[0].message.content, "Ok.")
        self.assertTrue(list(client.chat.completions.create(**chat(stream=True, temperature=0.2, n=2))))
        first = client.responses.create(model="planner", input="Hi")
        client.responses.create(model="planner", input="Go on.", previous_response_id=first.id)

        async def ask_anthropic() -> None:
            http_client = recorder.attach(anthropic.DefaultAsyncHttpxClient())
            async with anthropic.AsyncAnthropic(
                base_url=BASE.removesuffix("/v1"), api_key="key", http_client=http_client
            ) as other:
                await other.messages.create(**chat(max_tokens=20))

        asyncio.run(ask_anthropic())
        self.assertEqual((counts(recorder), len(recorder.exchanges)), ((5, 1, 0, 0), 1))
        self.assertEqual({request["prove"] for request in server.asked}, {False})
        server.instead_of_proof = None
        self.assertEqual([verdict.choices[0].message.content for verdict in recorder.verify()], ["Ok."])
        self.assertEqual(recorder.exchanges, [])
        self.assertEqual(recorder.sample_report().statement, "1 of 5 answers are proved; the sample is too small to say more")

    def test_a_whole_share_proves_every_turn_in_the_background(self) -> None:
        """Five chances of 1 are the fewest that give a statement."""
        recorder, client, _ = start("100%")
        for number in range(5):
            client.chat.completions.create(**chat(f"{number}?"))
        wait_until(lambda: counts(recorder) == (5, 5, 5, 0))
        self.assertEqual((len(recorder.verify()), recorder.sample_report().detectable), (5, 5))

    def test_a_cut_answer_waits_for_its_proof_unless_its_usage_has_the_limit(self) -> None:
        """This stream has no usage."""
        recorder, client, _ = start(RARE)
        client.chat.completions.create(**chat())
        recorder.verify()
        client.chat.completions.create(**chat(max_tokens=2))
        self.assertEqual(counts(recorder), (2, 1, 1, 0))
        list(client.chat.completions.create(**chat(max_tokens=2, stream=True)))
        self.assertEqual(counts(recorder), (3, 2, 2, 0))

    def test_an_unsigned_answer_reaches_no_client(self) -> None:
        """Later requests do not reach the server."""
        recorder, client, server = start(RARE)
        server.change = lambda path, body: body.replace(b"Ok.", b"No.") if path.endswith("completions") else body
        for _ in range(2):
            self.assertRaisesRegex(obelysk.Rejected, "signed", client.chat.completions.create, **chat())
        self.assertRaises(obelysk.Rejected, recorder.verify)
        self.assertEqual((len(server.asked), counts(recorder), recorder.sample_report().rejected), (1, (0, 0, 0, 0), True))

    def test_a_signed_answer_that_its_proof_contradicts_ends_the_sample_for_good(self) -> None:
        """The server gives the valid proof of another answer."""
        folder = self.enterContext(tempfile.TemporaryDirectory())
        other = httpx.post(f"{BASE}/chat/completions", json=chat("Bye", prove=True)).json()
        recorder, client, server = start(RARE, checkpoints=folder, proofs=[obelysk.Client(BASE).wait(other)])
        client.chat.completions.create(**chat())
        wait_until(lambda: recorder.sample_report().rejected)
        for each, its_client, its_server in ((recorder, client, server), start(RARE, checkpoints=folder)):
            its_server.asked.clear()
            self.assertRaisesRegex(obelysk.Rejected, "sample has ended", its_client.chat.completions.create, **chat())
            self.assertRaisesRegex(obelysk.Rejected, "sample has ended", each.verify)
            self.assertEqual((its_server.asked, each.sample_report().detectable), ([], None))
            self.assertIn(b'"Hi"', each.exchanges[0].request)

    def test_a_refused_or_late_proof_stops_requests_until_it_arrives(self) -> None:
        """The statement counts it meanwhile."""
        for instead, deadline, cause in ((lambda: httpx.Response(403), 3600, "403"), (queued, 0.5, "none after 0.5 s")):
            recorder, client, server = start(RARE, proof_deadline=deadline)
            server.instead_of_proof = instead
            client.chat.completions.create(**chat())
            wait_until(lambda recorder=recorder: recorder.sample_report().overdue)
            self.assertRaisesRegex(obelysk.RequestFailed, f"owes the proof.*{cause}", client.chat.completions.create, **chat())
            self.assertIn("owes the proofs of 1", recorder.sample_report().statement)
            server.instead_of_proof = None
            wait_until(lambda recorder=recorder: recorder.sample_report().proved)
            client.chat.completions.create(**chat())
            self.assertEqual((counts(recorder), len(server.asked)), ((2, 1, 1, 0), 2))

    def test_a_later_recorder_pursues_the_demands_of_its_folder(self) -> None:
        """The folder has no API key, and pins the key of the receipts."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        earlier, client, server = start(RARE, checkpoints=folder)
        server.instead_of_proof = lambda: httpx.Response(403)
        client.chat.completions.create(**chat())
        wait_until(lambda: earlier.sample_report().overdue)
        (file,) = folder.glob("*.sqlite")
        self.assertEqual((file.stat().st_mode & 0o777, b"secret" in file.read_bytes()), (0o600, False))
        recorder, client, server = start(RARE, checkpoints=folder)
        self.assertEqual(counts(recorder), (1, 1, 0, 0))
        client.chat.completions.create(**chat("Again"))
        self.assertEqual((len(recorder.verify()), counts(recorder)), (2, (2, 2, 2, 0)))
        self.assertEqual({request.headers["authorization"] for request in server.demands}, {"Bearer secret"})
        self.assertRaisesRegex(ValueError, "another log_key", start, RARE, checkpoints=folder, log_key="other")

    def test_a_stored_sample_opens(self) -> None:
        """Its server is gone, so nothing is verified."""
        folder = self.enterContext(tempfile.TemporaryDirectory())
        shutil.copy(GOLDEN / "sample.sqlite", Path(folder, f"sample-{MODEL_ID}.sqlite"))
        recorder, _, _ = start(RARE, checkpoints=folder)
        self.assertEqual(counts(recorder), (3, 2, 1, 0))
        (exchange,) = recorder.exchanges
        log_key = (GOLDEN / "key.pub").read_text()
        signed = obelysk.verify_receipt(exchange.request, exchange.response, log_key, sent_at=exchange.sent_at)
        self.assertEqual(signed.choices[0].message.content, "Ok.")

    def test_mistakes_are_errors_before_any_request(self) -> None:
        """A share needs its sign."""
        self.assertRaisesRegex(ValueError, "percentage", start, "1")
        self.assertRaises(TypeError, start, 0.01)
        self.assertRaisesRegex(ValueError, "verify_each", start, "1%", verify_each=True)
        self.assertRaisesRegex(ValueError, "no answer was recorded", start("1%")[0].verify)
        self.assertRaisesRegex(ValueError, "no sample", obelysk.Recorder(MODEL_ID).sample_report)


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], *TESTS], warnings="ignore")
