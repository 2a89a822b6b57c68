"""Tests the Responses API and tool calls with OpenAI's client, and LangChain and LiteLLM with their defaults.

Usage: defaults_suite.py BASE_URL OBELYSK_COMMAND...   (the command that verifies: program, --home, folder)

The server has the models `pocket` and `caller` (see tool_model.py), and proves only on request.
"""

import json
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path
from typing import Any

import litellm
import openai
from langchain_core.messages import HumanMessage, ToolMessage
from langchain_openai import ChatOpenAI
from openai.types.chat import ChatCompletion
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter

BASE, *OBELYSK = sys.argv[1:]
CLIENT = openai.OpenAI(base_url=BASE, api_key="none", max_retries=0)
QUESTION = "Who made the heavens?"
MESSAGES = [{"role": "user", "content": QUESTION}]
FUNCTION = {"name": "weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}}
CHAT_TOOLS = [{"type": "function", "function": FUNCTION}]
RESPONSES_TOOLS = [{"type": "function", "strict": False, **FUNCTION}]
ARGUMENTS = {"city": "Oslo"}
ANSWER = CLIENT.chat.completions.create(model="caller", messages=MESSAGES).choices[0].message.content
"""Decoding is greedy by default, so every client must get this text."""


def proof_id(answer_id: str) -> str:
    """Finds the proof of an answer by the answer's own id."""
    return CLIENT.get(f"/proofs/{answer_id}", cast_to=object)["id"]


class OpenAI(unittest.TestCase):
    """OpenAI's client. Its types, which it does not enforce itself, check the responses."""

    def test_responses(self) -> None:
        """A response has the chat's text, streamed or not, and its id finds its proof."""
        whole = CLIENT.responses.create(model="caller", input=QUESTION)
        Response.model_validate(whole.to_dict())
        self.assertEqual((whole.status, whole.output_text), ("completed", ANSWER))
        self.assertEqual(proof_id(whole.id), whole.obelysk["proofs"][0]["id"])
        with CLIENT.responses.stream(model="caller", input=QUESTION) as stream:
            deltas = [event.delta for event in stream if event.type == "response.output_text.delta"]
            final = stream.get_final_response()
        self.assertEqual(("".join(deltas), final.output_text, final.usage), (ANSWER, ANSWER, whole.usage))
        cut = CLIENT.responses.create(model="caller", input=QUESTION, max_output_tokens=2)
        self.assertEqual((cut.status, cut.incomplete_details.reason), ("incomplete", "max_output_tokens"))

    def test_each_choice_is_found_by_its_index(self) -> None:
        """The answer's id, a dot and an index name that choice's proof."""
        answer = CLIENT.completions.create(model="caller", prompt=["And", "But"], max_tokens=1)
        self.assertEqual([proof_id(f"{answer.id}.{i}") for i in (0, 1)], [p["id"] for p in answer.obelysk["proofs"]])

    def test_tool_calls_in_responses(self) -> None:
        """A streamed call is continued by the id of its response, or by repeating its items."""
        request: dict[str, Any] = {"model": "caller", "tools": RESPONSES_TOOLS, "extra_body": {"return_token_ids": True}}
        events = list(CLIENT.responses.create(input=QUESTION, stream=True, **request))
        TypeAdapter(list[ResponseStreamEvent]).validate_python([event.to_dict() for event in events])
        self.assertEqual([event.sequence_number for event in events], list(range(len(events))))
        first = events[-1].response
        call = first.output[-1]
        self.assertEqual((call.name, json.loads(call.arguments)), ("weather", ARGUMENTS))
        result = {"type": "function_call_output", "call_id": call.call_id, "output": "Rain"}
        chained = CLIENT.responses.create(input=[result], previous_response_id=first.id, **request)
        repeated = CLIENT.responses.create(input=[*MESSAGES, *first.output, result], **request)
        self.assertEqual(chained.prompt_token_ids, repeated.prompt_token_ids)

    def test_a_conversation_with_tools_is_proved(self) -> None:
        """The verifier rebuilds the prompt from the request, and rejects another result of the tool."""
        request: dict[str, Any] = {"model": "caller", "messages": MESSAGES, "tools": CHAT_TOOLS}
        first = CLIENT.chat.completions.create(**request)
        choice = ChatCompletion.model_validate(first.to_dict()).choices[0]
        call = choice.message.tool_calls[0]
        self.assertEqual((choice.finish_reason, json.loads(call.function.arguments)), ("tool_calls", ARGUMENTS))
        deltas = [chunk.choices[0].delta for chunk in CLIENT.chat.completions.create(stream=True, **request)]
        streamed = [part.function.arguments for delta in deltas for part in delta.tool_calls or []]
        self.assertEqual("".join(streamed), call.function.arguments)
        self.assertEqual("".join(delta.content or "" for delta in deltas), choice.message.content or "")

        result = {"role": "tool", "tool_call_id": call.id, "content": "Rain"}
        request["messages"] = [*MESSAGES, {"role": "assistant", "tool_calls": [call.to_dict()]}, result]
        request["max_tokens"] = 4
        answer = CLIENT.chat.completions.create(extra_body={"prove": True}, **request)
        # One request is enough, unless the machine is so busy that the proof takes a minute.
        for _ in range(5):
            if CLIENT.get(f"/proofs/{answer.id}?wait=60", cast_to=object)["state"] == "proved":
                break
        with tempfile.TemporaryDirectory() as folder:
            proof, body = Path(folder, "p.obk"), Path(folder, "request.json")
            urllib.request.urlretrieve(f"{BASE}/proofs/{answer.id}/proof.obk?wait=60", proof)
            verify = [*OBELYSK, "verify", proof, "--model", "caller", "--prompt-from", body]
            for result["content"], exit_code in [("Rain", 0), ("Sun", 1)]:
                body.write_text(json.dumps(request))
                verdict = subprocess.run(verify, capture_output=True, check=False)
                self.assertEqual(verdict.returncode, exit_code, verdict)

    def test_parameters_are_refused_by_name(self) -> None:
        """Each error names its parameter, and `tool_choice="none"` needs no support for tools."""
        refused: list[tuple[str, dict[str, Any]]] = [
            ("tools", {"tools": CHAT_TOOLS}),
            ("tool_choice", {"tools": CHAT_TOOLS, "tool_choice": {"type": "function", "function": {"name": "x"}}}),
            ("max_tokens", {"max_tokens": -2}),
        ]
        for name, more in refused:
            with self.subTest(name), self.assertRaises(openai.BadRequestError) as caught:
                CLIENT.chat.completions.create(model="pocket", messages=MESSAGES, **more)
            self.assertEqual(caught.exception.param, name)
        answer = CLIENT.chat.completions.create(
            model="pocket", messages=MESSAGES, tools=CHAT_TOOLS, tool_choice="none", max_tokens=1
        )
        self.assertEqual(answer.obelysk["ignored"], [])


class LangChain(unittest.TestCase):
    """LangChain's `ChatOpenAI`, over both APIs."""

    def test_answers_streams_and_tools(self) -> None:
        """An answer keeps the id that finds its proof, and a call's result can be sent back."""
        for options in [{}, {"use_responses_api": True}]:
            with self.subTest(**options):
                model = ChatOpenAI(model="caller", base_url=BASE, api_key="none", **options)
                answer = model.invoke(QUESTION)
                self.assertEqual(answer.text, ANSWER)
                self.assertRegex(proof_id(answer.response_metadata["id"]), "^prf_")
                self.assertEqual("".join(chunk.text for chunk in model.stream(QUESTION)), ANSWER)
                caller = model.bind_tools(CHAT_TOOLS)
                first, *rest = caller.stream(QUESTION)
                for message in [caller.invoke(QUESTION), sum(rest, first)]:
                    [call] = message.tool_calls
                    self.assertEqual((call["name"], call["args"]), ("weather", ARGUMENTS))
                final = caller.invoke([HumanMessage(QUESTION), message, ToolMessage("Rain", tool_call_id=call["id"])])
                self.assertTrue(final.text)


class LiteLLM(unittest.TestCase):
    """LiteLLM's OpenAI provider."""

    def test_answers_streams_and_tools(self) -> None:
        """An answer keeps the id that finds its proof, and a call's result can be sent back."""
        server = {"api_base": BASE, "api_key": "none"}
        answer = litellm.completion("openai/caller", MESSAGES, **server)
        self.assertEqual(answer.choices[0].message.content, ANSWER)
        self.assertEqual(proof_id(answer.id), answer.obelysk["proofs"][0]["id"])
        chunks = list(litellm.completion("openai/caller", MESSAGES, stream=True, **server))
        self.assertEqual("".join(chunk.choices[0].delta.content or "" for chunk in chunks), ANSWER)
        self.assertRegex(proof_id(chunks[0].id), "^prf_")
        self.assertEqual(litellm.responses(model="openai/caller", input=QUESTION, **server).output_text, ANSWER)
        message = litellm.completion("openai/caller", MESSAGES, tools=CHAT_TOOLS, **server).choices[0].message
        [call] = message.tool_calls
        self.assertEqual(json.loads(call.function.arguments), ARGUMENTS)
        messages = [*MESSAGES, message, {"role": "tool", "tool_call_id": call.id, "content": "Rain"}]
        self.assertTrue(litellm.completion("openai/caller", messages, tools=CHAT_TOOLS, **server).choices[0].message.content)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], verbosity=2, warnings="ignore")
