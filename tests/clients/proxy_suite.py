"""Tests `obelysk proxy` against a server with the model of planner_model.py, and real proofs.

Usage: proxy_suite.py BASE_URL OBELYSK HOME   (the model is registered in HOME as `planner`)
"""

import json
import subprocess
import sys
import tempfile
import unittest
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import httpx
import openai
from proxy_rig import Proxy, Relay, running

ADDRESS, OBELYSK, HOME = sys.argv[1:4]
PROGRAM = [OBELYSK, "--home", HOME, "--json"]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"], "additionalProperties": False}
FUNCTION = {"name": "weather", "parameters": SCHEMA}
TOOLS: Any = [{"type": "function", "function": FUNCTION | {"strict": True}}]
QUESTION: Any = {"role": "user", "content": "Do I need an umbrella?"}
ARGUMENTS = '{"city": "Oslo"}'


def client_of(proxy: Proxy) -> openai.OpenAI:
    """Return a client that has no idea of Obelysk."""
    return openai.OpenAI(base_url=proxy.address, api_key="any")


class ProxySuite(unittest.TestCase):
    """Each test has its own relay, and its own folder for the proxy."""

    def setUp(self) -> None:
        """Start the relay."""
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.relay = self.enterContext(Relay(ADDRESS))
        self.addCleanup(self.relay.client.close)
        self.addCleanup(self.relay.shutdown)

    def proxy(self, *options: str) -> AbstractContextManager[Proxy]:
        """Start a proxy in front of the relay."""
        return running([*PROGRAM, "proxy", self.relay.url, "--model", "planner", *options], self.folder)

    def test_a_step_needs_one_proof_after_a_restart_and_the_evidence_verifies(self) -> None:
        """The second step continues the first one's checkpoint."""
        evidence = self.folder / "evidence"
        messages = [QUESTION]
        # A new user inherits nothing from other tests' proofs.
        user = self.folder.name
        for _ in range(2):
            self.relay.proof_downloads = 0
            with (
                self.proxy("--evidence", str(evidence)) as proxy,
                client_of(proxy) as client,
                client.chat.completions.stream(
                    model="gpt", messages=messages, tools=TOOLS, max_tokens=32_000, user=user
                ) as stream,
            ):
                message = stream.get_final_completion().choices[0].message
            for call in message.tool_calls or []:
                self.assertEqual(call.function.arguments, ARGUMENTS)
                sent = {"id": call.id, "type": "function", "function": {"name": "weather", "arguments": ARGUMENTS}}
                messages += [
                    {"role": "assistant", "tool_calls": [sent]},
                    {"role": "tool", "tool_call_id": call.id, "content": "Rain"},
                ]
        self.assertIn("umbrella", message.content or "")
        self.assertRegex(proxy.log.read_text(), r"inherited_tokens=[1-9]")
        self.assertEqual(self.relay.proof_downloads, 1)

        # The second step's file has the first step's proof, because a checkpoint could be forged.
        second = max(evidence.glob("*/verdict.json"), key=lambda path: path.stat().st_mtime_ns).parent
        for folder, steps in ((evidence, 2), (second, 1)):
            export = [*PROGRAM, "export", str(folder)]
            exported = json.loads(subprocess.run(export, cwd=self.folder, stdout=subprocess.PIPE, check=True).stdout)
            self.assertEqual(exported["proofs"], 2)
            verify = [*PROGRAM, "verify", "run.obx", "--model", "planner", "--allow", "server_time"]
            verdict = json.loads(subprocess.run(verify, cwd=self.folder, stdout=subprocess.PIPE, check=True).stdout)
            self.assertEqual(verdict["counts"]["proved"], steps)

    def test_a_chat_goes_on_after_a_failed_stream_and_a_damaged_checkpoint(self) -> None:
        """The first stream ends before its answer, and the client then keeps only its retry's."""
        answers = iter([lambda stream: stream[: stream.index(b'"finish_reason":"')].rpartition(b"data: ")[0]])
        self.relay.answer = lambda body: [next(answers, lambda stream: stream)(self.relay.ask(body))]
        messages: Any = [QUESTION]

        def ask(pieces: list[str]) -> None:
            stream = client.chat.completions.create(model="gpt", messages=messages, stream=True)
            pieces.extend(chunk.choices[0].delta.content or "" for chunk in stream)

        with self.proxy() as proxy, client_of(proxy) as client:
            interrupted: list[str] = []
            with self.assertRaises(openai.APIError):
                ask(interrupted)
            self.assertIn("Ok", "".join(interrupted))
            messages += [{"role": "assistant", "content": "".join(interrupted)}, QUESTION]
            with self.assertRaisesRegex(openai.BadRequestError, "interrupted before its proof"):
                ask([])
            messages[1:], retried = [], []
            ask(retried)
            messages += [{"role": "assistant", "content": "".join(retried)}, QUESTION]
            (checkpoint,) = self.folder.rglob("*.obc")
            # The security level precedes the id, which does not cover it.
            data = checkpoint.read_bytes()
            checkpoint.write_bytes(data[:-36] + (35_000).to_bytes(4, "little") + data[-32:])
            ask([])
        self.assertRegex(proxy.log.read_text(), r"inherited_tokens=[1-9]")

    def test_responses_with_a_reference_and_a_web_search(self) -> None:
        """The server sees neither."""
        tools: Any = [{"type": "function", **FUNCTION}, {"type": "web_search"}]
        with self.proxy() as proxy, client_of(proxy) as client:
            with client.responses.stream(model="gpt", input=[QUESTION], tools=tools) as stream:
                first = stream.get_final_response()
            call: Any = first.output[0]
            self.assertEqual(call.arguments, ARGUMENTS)
            result: Any = [{"type": "function_call_output", "call_id": call.call_id, "output": "Rain"}]
            second = client.responses.create(model="gpt", previous_response_id=first.id, input=result, tools=tools)
        self.assertTrue(json.loads(second.output_text)["umbrella"])
        self.assertEqual(proxy.log.read_text().count("removed `tools.web_search`"), 1)

    def test_messages_with_a_stop_sequence(self) -> None:
        """The request is Anthropic's, without its package."""
        request = {"model": "claude", "max_tokens": 100, "messages": [QUESTION], "stop_sequences": ["."]}
        with self.proxy() as proxy:
            message = httpx.post(f"{proxy.address}/messages", json=request, timeout=120).json()
        self.assertEqual((message["content"][0]["text"], message["stop_sequence"]), ("Ok", "."))

    def test_samples_get_new_seeds_and_their_log_probabilities(self) -> None:
        """A seed changes once its answer is verified."""
        with self.proxy() as proxy, client_of(proxy) as client:
            for count in (2, 1):
                completion = client.chat.completions.create(
                    model="gpt", messages=[QUESTION], temperature=0.2, n=count, logprobs=True
                )
                tokens = [[it.token for it in choice.logprobs.content or []] for choice in completion.choices if choice.logprobs]
                self.assertEqual([found[:3] for found in tokens], [["O", "k", "."]] * count)
            text = httpx.post(f"{proxy.address}/completions", json={"prompt": "Hi ", "echo": True}, timeout=120).json()
        self.assertEqual(text["choices"][0]["text"], "Hi Ok.")
        self.assertEqual(len({chat["seed"] for chat in self.relay.chats}), 2)

    def test_an_answer_that_the_server_cuts_off_is_an_error_of_that_request(self) -> None:
        """A server with a lower limit does this honestly."""
        self.relay.answer = lambda body: [self.relay.ask(json.dumps(json.loads(body) | {"max_completion_tokens": 2}).encode())]
        with self.proxy() as proxy, client_of(proxy) as client:
            with self.assertRaises(openai.BadRequestError) as caught:
                client.chat.completions.create(model="gpt", messages=[QUESTION])
            self.assertEqual(caught.exception.code, "context_length_exceeded")
            choice = client.chat.completions.create(model="gpt", messages=[QUESTION], max_tokens=2).choices[0]
        self.assertEqual((choice.message.content, choice.finish_reason), ("Ok", "length"))

    def test_a_changed_argument_reaches_no_client_and_ends_all_service(self) -> None:
        """The client does not retry either request."""
        self.relay.answer = lambda body: [self.relay.ask(body).replace(b"Oslo", b"Rome")]
        with self.proxy() as proxy, client_of(proxy) as client:
            with self.assertRaisesRegex(openai.APIError, "the proxy rejected"):
                for chunk in client.chat.completions.create(model="gpt", messages=[QUESTION], tools=TOOLS, stream=True):
                    self.assertEqual((chunk.choices[0].delta.tool_calls, chunk.choices[0].finish_reason), (None, None))
            with self.assertRaisesRegex(openai.BadRequestError, "refuses all requests"):
                client.chat.completions.create(model="gpt", messages=[QUESTION])
        self.assertEqual(len(self.relay.chats), 1)


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], *sys.argv[4:]])
