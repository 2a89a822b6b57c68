"""Tests OpenAI's Python client against a running `obelysk serve`: completions, streaming, errors and proofs.

Usage: openai_suite.py BASE_URL CHAT_MODEL OBELYSK_COMMAND...   (the command that verifies: program, --home, folder)
"""

import hashlib
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request
import uuid
from typing import Any

import openai

BASE, MODEL, *OBELYSK = sys.argv[1:]
SAMPLING_MODEL = "caller"
"""Name of a model that supports sampling."""
QUESTION = "Who made the heavens?"
CLIENT = openai.OpenAI(base_url=BASE, api_key="none", max_retries=0)


def ask(**more: Any) -> Any:
    """Sends the test question, with a default limit of eight tokens."""
    messages = [{"role": "user", "content": QUESTION}]
    return CLIENT.chat.completions.create(messages=messages, **{"model": MODEL, "max_tokens": 8, **more})


def wait_for_proof(proof: str) -> dict[str, Any]:
    """Waits for a proof and returns its final state."""
    deadline = time.monotonic() + 300
    while True:
        state = CLIENT.get(f"/proofs/{proof}?wait=20", cast_to=object)
        if state["state"] not in ("answering", "queued", "proving"):
            return state
        if time.monotonic() > deadline:
            raise TimeoutError(state)


class Answers(unittest.TestCase):
    """Successful requests through OpenAI's client."""

    def test_an_answer_and_its_proof(self) -> None:
        """The proof verifies against this question and this answer."""
        answer = ask()
        self.assertEqual(answer.usage.completion_tokens, 8)
        state = wait_for_proof(answer.obelysk["proofs"][0]["id"])
        self.assertEqual(state["state"], "proved")
        with tempfile.NamedTemporaryFile(suffix=".obk") as file:
            with urllib.request.urlopen(BASE.removesuffix("/v1") + state["file_url"]) as response:
                file.write(response.read())
            file.flush()
            verify = [*OBELYSK, "verify", file.name, "--model", MODEL, "--chat", "--prompt", QUESTION, "--max-tokens", "8"]
            completion_options = ["--completion", answer.choices[0].message.content, "--sequence", str(state["sequence"])]
            subprocess.run([*verify, *completion_options], check=True, stdout=subprocess.DEVNULL)

    def test_a_stream_is_the_same_text(self) -> None:
        """The chunks add up to the non-streaming text, and the last one has the proof's state."""
        whole = ask(extra_body={"prove": False})
        chunks = list(ask(stream=True, stream_options={"include_usage": True}, extra_body={"prove": False}))
        text = "".join(c.choices[0].delta.content or "" for c in chunks if c.choices)
        self.assertEqual(text, whole.choices[0].message.content)
        self.assertEqual(chunks[-1].usage, whole.usage)
        self.assertEqual(chunks[-1].obelysk["proofs"][0]["state"], "not_asked")

    def test_the_helper_for_streams(self) -> None:
        """The client's `stream` helper collects the same text."""
        request = {"model": MODEL, "messages": [{"role": "user", "content": QUESTION}], "stop": ","}
        with CLIENT.chat.completions.stream(**request) as stream:
            final = stream.get_final_completion().choices[0].message.content
        self.assertEqual(final, ask(max_tokens=64, stop=",").choices[0].message.content)

    def test_texts_are_completed(self) -> None:
        """Completions accept a list of prompts, and prompts given as token ids."""
        answer = CLIENT.completions.create(model=MODEL, prompt=["In the beginning", "And it came"], max_tokens=4)
        self.assertEqual([choice.index for choice in answer.choices], [0, 1])
        self.assertEqual(len(answer.obelysk["proofs"]), 2)
        ids = {"return_token_ids": True}
        first = CLIENT.completions.create(model=MODEL, prompt="In the beginning", max_tokens=4, extra_body=ids)
        again = CLIENT.completions.create(model=MODEL, prompt=first.choices[0].prompt_token_ids, max_tokens=4)
        self.assertEqual(again.choices[0].text, answer.choices[0].text)

    def test_stop_sequence_ends_an_answer(self) -> None:
        """The stop sequence is not included in the answer."""
        text = ask(max_tokens=16).choices[0].message.content
        stop = text[len(text) // 2 :][:3]
        answer = ask(max_tokens=16, stop=stop)
        self.assertEqual((answer.choices[0].finish_reason, answer.choices[0].message.content), ("stop", text[: text.index(stop)]))

    def test_models(self) -> None:
        """Models can be found by name and by model id."""
        model = next(model for model in CLIENT.models.list() if model.id == MODEL)
        by_id = CLIENT.models.retrieve(f"obk:{model.obelysk['model_id']}")
        self.assertEqual(by_id.id, MODEL)


class ErrorsAndSampling(unittest.TestCase):
    """API errors and sampling options."""

    def test_errors_map_to_client_exceptions(self) -> None:
        """Each error has the expected exception class and code."""
        cases: list[tuple[type[openai.APIStatusError], str, dict[str, Any]]] = [
            (openai.NotFoundError, "model_not_found", {"model": "gpt-5"}),
            (openai.BadRequestError, "context_length_exceeded", {"messages": [{"role": "user", "content": "word " * 5000}]}),
            (openai.BadRequestError, "unsupported_parameter", {"n": 2}),
            (openai.BadRequestError, "unsupported_parameter", {"logprobs": True}),
            (openai.BadRequestError, "invalid_value", {"messages": [{"role": "narrator", "content": "a"}]}),
        ]
        for kind, code, more in cases:
            request = {"model": MODEL, "messages": [{"role": "user", "content": QUESTION}], **more}
            with self.subTest(code=code), self.assertRaises(kind) as caught:
                CLIENT.chat.completions.create(**request)
            self.assertEqual(caught.exception.code, code)

    def test_sampling_is_reported(self) -> None:
        """Sampling is reproducible for a seed, and the response lists ignored parameters."""
        unproved: dict[str, Any] = {"model": SAMPLING_MODEL, "extra_body": {"prove": False}}
        first, again = (ask(temperature=0.8, top_p=1, seed=7, user="somebody", **unproved) for _ in range(2))
        self.assertEqual((first.obelysk["ignored"], first.obelysk["temperature"], first.obelysk["seed"]), ([], 0.8, 7))
        self.assertEqual(first.choices[0].message.content, again.choices[0].message.content)
        several = ask(temperature=1.5, n=3, seed=7, **unproved)
        self.assertEqual([choice.index for choice in several.choices], [0, 1, 2])
        self.assertEqual([proof["seed"] for proof in several.obelysk["proofs"]], [7, 8, 9])
        partly = ask(temperature=0.8, seed=7, model=SAMPLING_MODEL, extra_body={"prove": False, "verbosity": "low"})
        self.assertEqual((partly.obelysk["ignored"], partly.choices[0].message), (["verbosity"], first.choices[0].message))

    def test_a_nonce_fixes_the_seed(self) -> None:
        """The manual's recipe gives a signature, and the seed is its hash."""
        key = CLIENT.models.retrieve(SAMPLING_MODEL).obelysk["seed_key"]
        extra = {"seed_key": key, "seed_nonce": str(uuid.uuid4()), "prove": False}
        first, again = (ask(model=SAMPLING_MODEL, temperature=0.8, extra_body=extra).obelysk for _ in range(2))
        digest = hashlib.sha256(bytes.fromhex(first["proofs"][0]["seed_signature"])).digest()
        self.assertEqual([first["seed"], again["seed"]], [int.from_bytes(digest[:8], "big") % 2**53] * 2)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], verbosity=2)
