"""Measures an agent that samples under constraints, and verifies each step before it acts. Only its new tokens may be proved."""

import itertools
import json
import time
from dataclasses import dataclass
from typing import Any

from chats import clients
from processes import TIMEOUT_S, MeasurementError
from program import Program
from results import Cost
from servers import Deployment, deploy

CITIES = ["Oslo", "Rome", "Lima", "Cairo", "Tokyo"]
SAMPLING = {"temperature": 0.6, "seed": 1}
# The proofs' new tokens may be this multiple of the final text, plus any reasoning that the template has dropped.
MAX_NEW_TOKENS = 1.3
MAX_ANSWER_TOKENS = 500


def one_string(name: str) -> dict[str, Any]:
    """Returns the schema of an object with one short string."""
    properties = {name: {"type": "string", "maxLength": 20}}
    return {"type": "object", "properties": properties, "required": [name], "additionalProperties": False}


WEATHER = {"name": "weather", "description": "Returns a city's weather.", "parameters": one_string("city"), "strict": True}
# A model does not reason if `tool_choice` demands a call.
WITH_TOOLS = {"tools": [{"type": "function", "function": WEATHER}], "parallel_tool_calls": False}
WITH_SCHEMA = {
    "response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": one_string("country"), "strict": True}}
}


@dataclass(frozen=True)
class Agent:
    """Five steps through `serve`, with a temperature."""

    model: str
    has_tools: bool
    """Whether the model reasons and calls a strict tool. Otherwise its answers follow a schema."""
    nodes: int = 0
    """The nodes of a cluster of three coordinators. It loses a node, then its leader, and then `serve` is killed."""

    def measure(self, program: Program) -> Cost:
        openai, obelysk = clients()
        recorder = obelysk.Recorder(self.model, verify_each=True, timeout=TIMEOUT_S)
        http_client = recorder.attach(openai.DefaultHttpxClient())
        messages = self.first_messages()
        steps: list[Any] = []
        usages: list[Any] = []
        with deploy(program, self.model, self.nodes, coordinator_count=3) as deployment:
            deployment.wait_until_idle()
            core_seconds_before = deployment.core_seconds()
            started = time.monotonic()
            for index in range(len(CITIES)):
                self.inject_fault(deployment, index)
                before = deployment.core_seconds()
                client = openai.OpenAI(base_url=deployment.url, api_key="none", timeout=TIMEOUT_S, http_client=http_client)
                constraint = WITH_TOOLS if self.has_tools else WITH_SCHEMA
                # The recorder returns a response only once its proof is verified.
                response = client.chat.completions.create(
                    model=self.model, messages=messages, max_tokens=MAX_ANSWER_TOKENS, **SAMPLING, **constraint
                )
                step = recorder.verify()[-1].choices[0]
                self.act(messages, response.choices[0].message, step, CITIES[(index + 1) % len(CITIES)])
                steps.append(step)
                usages.append(response.usage)
                tokens = f"{step.inherited_tokens} of {response.usage.total_tokens} tokens inherited"
                print(f"  step {index + 1}: {tokens}, {deployment.core_seconds() - before:.1f} core-s", flush=True)
            seconds = time.monotonic() - started
            core_seconds = deployment.core_seconds() - core_seconds_before
            peak_memory_bytes = deployment.peak_memory_bytes()
        details = count_tokens(steps, usages) | (count_actions(steps) if self.has_tools else {})
        return Cost(core_seconds, seconds, core_seconds, peak_memory_bytes, details=details)

    def first_messages(self) -> list[Any]:
        if self.has_tools:
            system = "Think in one or two sentences. Then call the tool once, for the city that was named last."
        else:
            system = "You are a geographer. Name the country of each city, in JSON."
        return [{"role": "system", "content": system}, self.question(CITIES[0])]

    def question(self, city: str) -> dict[str, str]:
        task = "Look up the weather in" if self.has_tools else "In which country is"
        return {"role": "user", "content": f"{task} {city}."}

    def inject_fault(self, deployment: Deployment, step: int) -> None:
        """The second step is undisturbed, so it shows what a step costs on nodes that retain the first one's state."""
        faults = {2: deployment.kill_busiest_node, 3: deployment.kill_leader, 4: deployment.start_server}
        if self.nodes and step in faults:
            faults[step]()

    def act(self, messages: list[Any], message: Any, step: Any, next_city: str) -> None:
        """Adds a verified step to the history, with its tool's result or the next question."""
        if not (step.exact and step.checkpoint):
            raise MeasurementError("a step has no continued proof of an exact answer")
        if not step.constrained and (step.message.tool_calls or not self.has_tools):
            raise MeasurementError("a step's proof does not cover its schema")
        messages.append(message.model_dump(exclude_none=True))
        if step.message.reasoning:
            # SmolLM3's template prints only the content. If earlier turns seem to have no reasoning, the model loses its format.
            messages[-1]["content"] = f"<think>\n{step.message.reasoning}\n</think>\n\n{step.message.content or ''}"
        if not step.message.tool_calls:
            messages.append(self.question(next_city))
            return
        city = json.loads(step.message.tool_calls[0].arguments)["city"]
        result = f"Result of weather: it rains in {city}. Now look up the weather in {next_city}."
        messages.append({"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": result})


def count_tokens(steps: list[Any], usages: list[Any]) -> dict[str, float]:
    """Returns the tokens that were proved and those of the text, and requires that they are about as many."""
    # An answer's last token is not proved as a row.
    new_tokens = sum(usage.total_tokens - 1 - step.inherited_tokens for step, usage in zip(steps, usages, strict=True))
    dropped = 0
    for usage, next_usage in itertools.pairwise(usages):
        reasoning = getattr(usage.completion_tokens_details, "reasoning_tokens", None) or 0
        dropped += reasoning if next_usage.prompt_tokens < usage.total_tokens else 0
    final_tokens = usages[-1].total_tokens
    if new_tokens > MAX_NEW_TOKENS * final_tokens + dropped:
        raise MeasurementError(f"proved {new_tokens} tokens for a text of {final_tokens} and dropped reasoning of {dropped}")
    return {"new tokens": new_tokens, "final text": final_tokens, "dropped reasoning": dropped}


def count_actions(steps: list[Any]) -> dict[str, float]:
    """Returns how often the model reasoned and called its tool. That varies, because its prompt contains the date."""
    messages = [step.message for step in steps]
    if not any(message.reasoning and message.tool_calls for message in messages):
        raise MeasurementError(f"in no step did the model both reason and call its tool: {messages}")
    return {
        "steps with reasoning": sum(bool(message.reasoning) for message in messages),
        "steps with a call": sum(bool(message.tool_calls) for message in messages),
    }
