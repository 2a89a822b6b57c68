"""Measures conversations. OpenAI's client holds them, and the Python package verifies every turn."""

import importlib
import itertools
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from processes import TIMEOUT_S, MeasurementError
from program import Program
from results import Cost, Estimate
from servers import Deployment, deploy

# SmolLM2 has one token for each of these words, and for a full stop.
WORDS = [
    ["The", "Our", "Each"],
    ["north", "south", "old", "new", "small", "main"],
    ["store", "farm", "market", "school", "garden"],
    ["has", "needs", "offers", "wants"],
    ["red", "green", "fresh", "large", "good"],
    ["apples", "books", "flowers", "tools", "trees"],
    ["today.", "now.", "again."],
]
SENTENCE_TOKENS = len(WORDS) + 1
TOPICS = ["rain", "bread", "stars", "trains", "rivers", "music", "glass", "sleep", "maps", "wind"]
# The tokens of a question, with those that SmolLM2's template puts between two replies.
QUESTION_TOKENS = 16
# The template's tokens around a system prompt.
SYSTEM_TOKENS = 5


def filler(tokens: int, rng: random.Random) -> str:
    """Returns sentences of at most this many tokens."""
    return "".join(" ".join(rng.choice(choices) for choices in WORDS) + " " for _ in range(tokens // SENTENCE_TOKENS))


def clients() -> tuple[Any, Any]:
    """Imports OpenAI's client and the verifier, which only these rows need."""
    try:
        return importlib.import_module("openai"), importlib.import_module("obelysk")
    except ImportError as error:
        raise MeasurementError(f"{error}: run this with the Python of the environment that tests/clients/run installs") from error


@dataclass(frozen=True)
class Turn:
    request: dict[str, Any]
    response: Any
    core_seconds: float
    """The servers' CPU time for answering."""


@dataclass(frozen=True)
class Chat:
    """A greedy conversation through `serve`."""

    model: str
    system_tokens: int
    turn_tokens: int
    """The average length of a question and its answer. Questions are padded to reach it."""
    answer_tokens: list[int]
    """The most tokens of each turn's answer."""
    nodes: int = 0
    """The nodes of a cluster, which loses one halfway. Without any, `serve` works alone."""
    verify_each: bool = False
    """Whether each turn asks for a continued proof, and is verified before the next. Otherwise all are verified last."""

    def measure(self, program: Program) -> Cost:
        openai, obelysk = clients()
        model_id = program.run(f"model show {self.model}").output["model_id"]
        program.warm_up(self.model)
        with deploy(program, self.model, self.nodes) as deployment:
            client = openai.OpenAI(base_url=deployment.url, api_key="none", timeout=TIMEOUT_S)
            # Starting the servers and loading the weights for generation are not measured.
            client.completions.create(model=self.model, prompt="Hello", max_tokens=1, extra_body={"prove": False})
            deployment.wait_until_idle()
            core_seconds_before = deployment.core_seconds()
            started = time.monotonic()
            conversation = self.hold(client, deployment)
            turns: list[Turn] = []
            verdicts: list[Any] = []
            for turn in conversation if self.verify_each else list(conversation):
                checkpoints = [verdict.choices[0].checkpoint for verdict in verdicts if verdict.choices[0].checkpoint]
                options = {"server": client, "timeout": TIMEOUT_S, "checkpoints": checkpoints}
                before = deployment.core_seconds()
                verdicts.append(obelysk.verify_response(turn.request, turn.response, model_id, **options))
                if self.verify_each:
                    print(f"  verified after {deployment.core_seconds() - before:.1f} more core-s", flush=True)
                turns.append(turn)
            seconds = time.monotonic() - started
            core_seconds = deployment.core_seconds() - core_seconds_before
            peak_memory_bytes = deployment.peak_memory_bytes()
        if not all(choice.exact for verdict in verdicts for choice in verdict.choices):
            raise MeasurementError("an answer is not the model's own")
        tokens = turns[-1].response.usage.total_tokens
        details = {
            "tokens": tokens,
            "verified turns": len(verdicts),
            "proofs": len({verdict.choices[0].digest for verdict in verdicts}),
            "inherited tokens": sum(verdict.choices[0].inherited_tokens for verdict in verdicts),
            "core-s of answering": sum(turn.core_seconds for turn in turns),
            "second turn over the first": turns[1].core_seconds / max(turns[0].core_seconds, 0.01),
        }
        # The estimate is for one proof of the whole text, without generation.
        proof = program.estimate(self.model, turns[0].response.usage.prompt_tokens, tokens)
        return Cost(
            core_seconds, seconds, core_seconds, peak_memory_bytes, estimate=Estimate(proof.core_seconds), details=details
        )

    def hold(self, client: Any, deployment: Deployment) -> Iterator[Turn]:
        rng = random.Random(1)
        messages = [{"role": "system", "content": filler(self.system_tokens - SYSTEM_TOKENS, rng).strip()}]
        tokens = self.system_tokens
        for index, (max_tokens, topic) in enumerate(zip(self.answer_tokens, itertools.cycle(TOPICS))):
            if self.nodes and index == len(self.answer_tokens) // 2:
                deployment.kill_busiest_node()
            end = self.system_tokens + self.turn_tokens * (index + 1)
            # The second turn stays short, so that its time shows whether the history was computed again.
            padding_tokens = 0 if index == 1 else end - tokens - QUESTION_TOKENS - max_tokens
            messages.append({"role": "user", "content": f"{filler(padding_tokens, rng)}Tell me about {topic}."})
            request: dict[str, Any] = {"model": self.model, "messages": list(messages), "max_tokens": max_tokens, "user": "speed"}
            if self.verify_each:
                request["extra_body"] = {"continued_proofs": True}
            before = deployment.core_seconds()
            response = client.chat.completions.create(**request)
            turn = Turn(request, response, deployment.core_seconds() - before)
            messages.append({"role": "assistant", "content": response.choices[0].message.content})
            tokens = response.usage.total_tokens
            print(f"  turn {index + 1}: {tokens} tokens so far, {turn.core_seconds:.1f} core-s", flush=True)
            yield turn
