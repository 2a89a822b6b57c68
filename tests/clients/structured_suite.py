"""Runs OpenAI's `parse` and a LangChain agent, and verifies each step.

Usage: structured_suite.py BASE_URL MODEL_ID ANSWERS   (the id of `agent`; the number of sampled answers to validate)
"""

import json
import sys
import unittest
from collections.abc import Callable
from typing import Any, Literal

import jsonschema
import obelysk
import openai
import pydantic
from langchain.agents import create_agent
from langchain.agents.middleware import ModelRequest, ModelResponse, wrap_model_call
from langchain_openai import ChatOpenAI

BASE, MODEL_ID, ANSWERS = sys.argv[1:]
CLIENT = openai.OpenAI(base_url=BASE, api_key="none", max_retries=0)
QUESTION = "Ada is 36. Describe her in JSON."
CHAT: dict[str, Any] = {"model": "agent", "messages": [{"role": "user", "content": QUESTION}]}


class Person(pydantic.BaseModel):
    """Every field is bounded, so that even a toy model ends its answer."""

    name: str = pydantic.Field(max_length=8)
    age: int = pydantic.Field(ge=0, le=120)


class Team(pydantic.BaseModel):
    """Has references, lists, unions and fractions."""

    members: list[Person] = pydantic.Field(max_length=2)
    role: Literal["design", "sales"] | None
    rating: float = pydantic.Field(gt=0, le=1)


def verify(request: dict[str, Any], response: object) -> bool:
    """Verifies a response strictly, and returns whether a schema constrained it."""
    verified = obelysk.verify_response(request, response, MODEL_ID, server=CLIENT, weights_checked=True, strict=True)
    return verified.choices[0].constrained


def weather(city: Literal["Oslo", "Rome"]) -> str:
    """Returns the weather in a city."""
    return f"It rains in {city}."


def demand_first_call(request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]) -> ModelResponse:
    """Makes the agent begin with a strict call, because models this small never decide on one."""
    if len(request.messages) == 1:
        request = request.override(tool_choice="required", model_settings={"strict": True, "max_completion_tokens": 40})
    return handler(request)


class Structured(unittest.TestCase):
    """The clients' own arguments and results are verified."""

    def test_parse_with_a_pydantic_model(self) -> None:
        """Both APIs give the same greedy answer, so they share its proof."""
        request = CHAT | {"response_format": Person}
        completion = CLIENT.chat.completions.parse(**request)
        person = completion.choices[0].message.parsed
        self.assertIsInstance(person, Person)
        self.assertTrue(verify(request, completion))
        for other in (CHAT, CHAT | {"response_format": {"type": "json_object"}}):
            self.assertRaisesRegex(obelysk.Rejected, "tokens that the request allows", verify, other, completion)
        request = {"model": "agent", "input": QUESTION, "temperature": 0, "text_format": Person}
        response = CLIENT.responses.parse(**request)
        self.assertEqual((response.output_parsed, verify(request, response)), (person, True))

    def test_an_agent_with_one_tool(self) -> None:
        """The recorder sees each step."""
        recorder = obelysk.Recorder(MODEL_ID, weights_checked=True)
        http_client = recorder.attach(openai.DefaultHttpxClient())
        model = ChatOpenAI(model="agent", base_url=BASE, api_key="none", max_tokens=8, http_client=http_client)
        agent = create_agent(model, [weather], middleware=[wrap_model_call(demand_first_call)])
        messages = agent.invoke({"messages": "What is the weather in Oslo?"}, {"recursion_limit": 8})["messages"]
        self.assertEqual([message.type for message in messages], ["human", "ai", "tool", "ai"])
        self.assertIn(messages[2].content, (weather("Oslo"), weather("Rome")))
        self.assertEqual([step.choices[0].constrained for step in recorder.verify()], [True, False])

    def test_sampled_answers_end_and_pass_an_independent_validator(self) -> None:
        """Ten answers share each pass over the weights."""
        for seed in range(0, int(ANSWERS), 10):
            for choice in CLIENT.chat.completions.parse(**CHAT, response_format=Team, temperature=1, seed=seed, n=10).choices:
                self.assertEqual(choice.finish_reason, "stop")
                jsonschema.validate(json.loads(choice.message.content), Team.model_json_schema())


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
