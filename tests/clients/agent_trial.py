"""Runs an agent of OpenAI's Agents SDK with two strict tools and an output type, and verifies each step strictly.

It needs only the packages `obelysk` and `openai-agents`, and contacts only BASE_URL. The model must reason and call tools.
"""

import argparse
import asyncio
import datetime
import json
import os
import sys
import time

import agents
import obelysk
import openai
import pydantic

MODELS = {"chat": agents.OpenAIChatCompletionsModel, "responses": agents.OpenAIResponsesModel}
INSTRUCTIONS = (
    "Use the tools to find what you do not know. Once you have their results, answer in JSON with city, departure and umbrella. "
    "Think briefly."
)
QUESTION = "When do I leave for Oslo, and do I need an umbrella?"


class Trip(pydantic.BaseModel):
    """The agent's result."""

    city: str
    departure: datetime.date
    umbrella: bool


@agents.function_tool
def departure_date(city: str) -> str:
    """Returns the date of the user's trip to a city."""
    # SmolLM3's template shows a result as a message of the user, so it must say what it is.
    return f"Result of departure_date: the user leaves for {city} on 2031-05-17."


@agents.function_tool
def weather(city: str) -> str:
    """Returns the forecast for a city."""
    return f"Result of weather: it will rain in {city}."


class WithdrawTools(agents.RunHooks[None]):
    """Leaves the agent only its output type once its tools have run."""

    async def on_tool_end(self, context: object, agent: agents.Agent[None], tool: object, result: object) -> None:
        """Removes the tools from the next steps."""
        del context, tool, result
        agent.tools = []


def parse_arguments(words: list[str]) -> argparse.Namespace:
    """Reads a command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base_url", help="such as http://127.0.0.1:8000/v1; the key is OPENAI_API_KEY")
    parser.add_argument("model", help="the server's name of the model")
    parser.add_argument("--model-id", help="the id that you trust (default: the known model of that name)")
    parser.add_argument("--weights-checked", action="store_true", help="you ran `obelysk model check --source`")
    parser.add_argument("--log-key", default=..., help="also require receipts with this key")
    parser.add_argument("--api", choices=MODELS, default="responses")
    parser.add_argument("--stream", action="store_true")
    parser.add_argument("--once", action="store_true", help="withdraw the tools after a call, which SmolLM3 would repeat")
    parser.add_argument("--timeout", type=float, default=7200, help="the seconds for each answer, and for each proof")
    return parser.parse_args(words)


async def run_agent(arguments: argparse.Namespace, recorder: obelysk.Recorder) -> agents.result.RunResultBase:
    """Runs the agent with the SDK's default settings."""
    # The SDK would otherwise upload its traces to OpenAI.
    agents.set_tracing_disabled(True)
    async with openai.AsyncOpenAI(
        base_url=arguments.base_url,
        api_key=os.environ.get("OPENAI_API_KEY", "none"),
        timeout=arguments.timeout,
        http_client=recorder.attach(openai.DefaultAsyncHttpxClient()),
    ) as client:
        model = MODELS[arguments.api](arguments.model, client)
        agent = agents.Agent("planner", instructions=INSTRUCTIONS, model=model, tools=[departure_date, weather], output_type=Trip)
        hooks = WithdrawTools() if arguments.once else None
        if not arguments.stream:
            return await agents.Runner.run(agent, QUESTION, max_turns=5, hooks=hooks)
        result = agents.Runner.run_streamed(agent, QUESTION, max_turns=5, hooks=hooks)
        async for _ in result.stream_events():
            pass
        return result


def trial(arguments: argparse.Namespace) -> Trip:
    """Returns the proved result, after comparing the proved steps with what the agent did."""
    options = {name: getattr(arguments, name) for name in ("weights_checked", "log_key", "timeout")}
    recorder = obelysk.Recorder(arguments.model_id or arguments.model, **options)
    started = time.monotonic()
    result = asyncio.run(run_agent(arguments, recorder))
    print(f"{result.final_output!r} after {time.monotonic() - started:.1f} s; waiting for the proofs", flush=True)
    choices = [step.choices[0] for step in recorder.verify()]
    for number, choice in enumerate(choices, 1):
        print(f"step {number} verified, {choice.prompt_tokens} + {choice.completion_tokens} tokens: {choice.message}")
    proved_calls = [(call.name, json.loads(call.arguments)) for choice in choices for call in choice.message.tool_calls]
    calls = [item.raw_item for item in result.new_items if isinstance(item, agents.ToolCallItem)]
    trip = Trip.model_validate_json(choices[-1].message.content)
    checks = {
        "a step was not recorded": len(choices) == len(result.raw_responses),
        "a step was not constrained by its schemas": all(choice.constrained for choice in choices),
        "the agent made other calls than the proved ones": proved_calls == [(c.name, json.loads(c.arguments)) for c in calls],
        "the agent's result is not the proved one": trip == result.final_output,
        "the model called no tool": bool(calls),
        "the model did not reason": any(choice.message.reasoning for choice in choices),
    }
    if failures := [failure for failure, passed in checks.items() if not passed]:
        raise AssertionError("; ".join(failures))
    print(f"{len(choices)} steps verified strictly after {time.monotonic() - started:.1f} s")
    return trip


if __name__ == "__main__":
    trial(parse_arguments(sys.argv[1:]))
