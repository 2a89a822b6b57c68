"""Verifies what OpenAI's Python client and LiteLLM return, with everything downloaded from the server.

Usage: verify_suite.py BASE_URL MODEL_ID   (the id of `caller`; the server proves only on request)
"""

import sys
import unittest
from typing import Any

import litellm
import obelysk
import openai

BASE, MODEL_ID = sys.argv[1:]
CLIENT = openai.OpenAI(base_url=BASE, api_key="none", max_retries=0)
CHAT: dict[str, Any] = {"model": "caller", "messages": [{"role": "user", "content": "Who?"}], "max_tokens": 3}
TOOLS = CHAT | {"tools": [{"type": "function", "function": {"name": "weather"}}]}


def verify(request: dict[str, Any], response: object) -> obelysk.VerifiedResponse:
    """Verifies a response of the model that this test registered."""
    return obelysk.verify_response(request, response, MODEL_ID, server=CLIENT, weights_checked=True)


class Verify(unittest.TestCase):
    """The client's own objects are the arguments."""

    def test_plain_streamed_sampled_and_tool_calling_responses(self) -> None:
        """All are requested before any is verified, so that they share a proof."""
        prove = {"extra_body": {"prove": True}}
        seed = {"seed_key": CLIENT.models.retrieve("caller").obelysk["seed_key"], "seed_nonce": "0123456789abcdef"}
        sampled = CHAT | {"temperature": 1, "top_p": openai.omit, "extra_body": {"prove": True, **seed}}
        responses = {"model": "caller", "input": "Who?", "max_output_tokens": 3, "temperature": 0}
        exchanges = [(sampled, CLIENT.chat.completions.create(**sampled))]
        for api, request in ((CLIENT.chat.completions, CHAT), (CLIENT.chat.completions, TOOLS), (CLIENT.responses, responses)):
            whole, streamed = request | prove, request | prove | {"stream": True}
            exchanges += [(whole, api.create(**whole)), (streamed, list(api.create(**streamed)))]
        with CLIENT.chat.completions.stream(**TOOLS, **prove) as stream:
            joined = stream.until_done().current_completion_snapshot
        for request, response in [*exchanges, (TOOLS, joined)]:
            with self.subTest(request):
                self.assertEqual(verify(request, response).warnings, [])
        joined.choices[0].message.tool_calls[0].function.arguments = '{"city": "Rome"}'
        self.assertRaisesRegex(obelysk.Rejected, "arguments", verify, TOOLS, joined)

    def test_the_response_object_of_litellm(self) -> None:
        """LiteLLM adds fields of its own, such as an empty `provider_specific_fields`."""
        for request in (CHAT, TOOLS):
            response = litellm.completion(**request | {"model": "openai/caller"}, api_base=BASE, api_key="none")
            self.assertEqual(verify(request, response).warnings, [])

    def test_a_proof_that_was_not_requested_is_demanded(self) -> None:
        """The conversation repeats the client's own message object."""
        earlier = CLIENT.chat.completions.create(**CHAT).choices[0].message
        request = CHAT | {"messages": [*CHAT["messages"], earlier, *CHAT["messages"]]}
        response = CLIENT.chat.completions.create(**request)
        self.assertEqual(response.obelysk["proofs"][0]["state"], "not_asked")
        self.assertEqual(verify(request, response).choices[0].prompt_tokens, response.usage.prompt_tokens)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], warnings="ignore")
