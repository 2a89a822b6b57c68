"""Compares a published classifier and reranker, served by Obelysk, with transformers in float32.

Usage: python classifiers.py OBELYSK [classifier | reranker]
Needs: torch, transformers and the hub. Registers the models in Obelysk's home folder.

Each gets 500 short inputs, made from templates. Fails if fewer than 99 % get the same label, or
the same best passage. The first input is also proved and verified.
"""

import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
import transformers

MODELS: Final = {
    "classifier": "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    "reranker": "cross-encoder/ms-marco-MiniLM-L6-v2",
}
INPUTS: Final = 500
MIN_AGREEMENT: Final = 0.99
BATCH: Final = 50

SUBJECTS: Final = ["film", "plot", "hotel", "soup", "album", "lecture", "update", "journey"]
QUALITIES: Final = ["superb", "dull", "long", "odd", "cheap", "warm", "simple", "clumsy", "fine"]
REVIEWS: Final = [
    "The {0} was {1}, but {2}.",
    "Not a {1} {0}, just {2}.",
    "I expected the {0} to be {1}; it is {2}.",
    "What a {1} and {2} {0}!",
]
PLACES: Final = ["museum", "library", "castle", "theatre", "zoo", "stadium"]
CITIES: Final = ["Lyon", "Osaka", "Lima", "Perth", "Oslo", "Cairo", "Denver", "Porto"]
FACTS: Final = [
    ("when does the {0} in {1} open", "{1}'s {0} admits visitors from {2} am."),
    ("price of a ticket for the {1} {0}", "Entry to the {0} in {1} costs {2} dollars."),
    ("how old is the {0} of {1}", "{1} built its {0} {2} decades ago."),
    ("how do I get to the {1} {0}", "In {1}, bus {2} stops at the {0}."),
    ("how many people work at the {1} {0}", "The {0} of {1} employs {2} staff."),
]

Case = list[tuple[str, ...]]
"""The texts or pairs among whose logits the largest is compared."""


def reviews() -> list[Case]:
    """Returns distinct reviews, of which many are neutral or mixed."""
    parts = itertools.product(REVIEWS, SUBJECTS, itertools.permutations(QUALITIES, 2))
    texts = [review.format(subject, *qualities) for review, subject, qualities in parts]
    return [[(text,)] for text in random.Random(1).sample(texts, INPUTS)]


def searches() -> list[Case]:
    """Returns queries with three similar passages. For one in four, none has the answer."""
    generator = random.Random(1)
    cases: list[Case] = []
    for _ in range(INPUTS):
        place = generator.choice(PLACES)
        cities = generator.sample(CITIES, 2)
        facts = generator.sample(FACTS, 2)
        query = facts[0][0].format(place, cities[0])
        passages = [
            answer.format(place, city, generator.randint(6, 11)) for (_, answer), city in itertools.product(facts, cities)
        ]
        cases.append([(query, passage) for passage in generator.sample(passages, 3)])
    return cases


@torch.no_grad()
def float_logits(repository: str, cases: list[Case]) -> torch.Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(repository)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(repository)
    inputs = [texts for case in cases for texts in case]
    logits = []
    for start in range(0, len(inputs), BATCH):
        columns = map(list, zip(*inputs[start : start + BATCH], strict=True))
        logits.append(model(**tokenizer(*columns, padding=True, return_tensors="pt")).logits)
    return torch.cat(logits).reshape(len(cases), -1)


@contextmanager
def serve(obelysk: str, name: str, state: str) -> Iterator[str]:
    """Runs a server that makes no proofs, and yields its URL."""
    command = [obelysk, "serve", "--model", name, "--listen", "127.0.0.1:0", "--state", state]
    with subprocess.Popen([*command, "--prove", "none", "--json"], stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            yield json.loads(server.stdout.readline())["address"].removesuffix("/v1")
        finally:
            server.terminate()


def served_logits(url: str, name: str, case: Case) -> list[float]:
    def post(route: str, **fields: object) -> dict[str, Any]:
        body = json.dumps({"model": name, "use_activation": False, **fields}).encode()
        request = urllib.request.Request(url + route, body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=120) as response:
            return dict(json.load(response))

    if name == "classifier":
        return list(post("/classify", input=case[0][0])["data"][0]["probs"])
    results = post("/v1/rerank", query=case[0][0], documents=[pair[1] for pair in case])["results"]
    return [item["relevance_score"] for item in sorted(results, key=lambda item: item["index"])]


def compare(obelysk: str, name: str, folder: str) -> bool:
    def run(*arguments: str) -> dict[str, Any]:
        return dict(json.loads(subprocess.check_output([obelysk, *arguments, "--json"])))

    if subprocess.run([obelysk, "model", "show", name], capture_output=True).returncode != 0:
        run("model", "register", f"hf:{MODELS[name]}", "--name", name)
    cases = reviews() if name == "classifier" else searches()
    expected = float_logits(MODELS[name], cases)
    with serve(obelysk, name, f"{folder}/{name}") as url:
        found = torch.tensor([served_logits(url, name, case) for case in cases])
    agreeing = int((found.argmax(1) == expected.argmax(1)).sum())
    errors = (found - expected).abs()
    print(f"{name}: {agreeing} of {INPUTS} agree")
    print(f"logits differ by {errors.mean():.4f} on average, and by {errors.max():.4f} at most")

    flags = zip(["--text", "--text-pair"], cases[0][0], strict=False)
    arguments = ["--model", name, *itertools.chain(*flags)]
    run("prove", "--out", f"{folder}/{name}.obk", *arguments)
    proved = run("verify", f"{folder}/{name}.obk", *arguments)["classification"]["logits"]
    assert torch.equal(torch.tensor(proved), found[0, : len(proved)]), "the proof has other logits"
    return agreeing >= MIN_AGREEMENT * INPUTS


if __name__ == "__main__":
    os.environ.setdefault("OBELYSK_LOG", "warn")
    with tempfile.TemporaryDirectory() as scratch:
        passed = [compare(sys.argv[1], name, scratch) for name in sys.argv[2:] or MODELS]
    sys.exit(0 if all(passed) else 1)
