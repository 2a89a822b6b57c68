"""Measures grammar 2 on folders of schemas. See README.md."""

import argparse
import ctypes
import json
import random
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import llguidance
import validator

# The pairs of words that a proof may spend on masks.
MAX_PAIRS = 120_000


def cases(folder: Path, count: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields a seeded sample of a folder's schemas, each with its instances."""
    files = sorted(folder.glob("*.json"))
    for file in sorted(random.Random(1).sample(files, min(count, len(files)))):
        content = json.loads(file.read_text())
        if isinstance(content, list):
            yield from ((f"{file.name}: {case['description']}", case) for case in content)
        elif isinstance(content, dict) and "schema" in content:
            yield file.name, content
        else:
            yield file.name, {"schema": content}


def whole(value: Any) -> Any:
    """Writes 1.0 as 1, which is the same instance."""
    if isinstance(value, dict):
        return {key: whole(member) for key, member in value.items()}
    if isinstance(value, list):
        return [whole(item) for item in value]
    is_whole = isinstance(value, float) and value.is_integer() and abs(value) < 1e21
    return int(value) if is_whole else value


def required(value: Any) -> Iterator[str]:
    """Yields the names that are required anywhere in a schema."""
    if isinstance(value, dict):
        if isinstance(value.get("required"), list):
            yield from value["required"]
        value = [*value.values()]
    if isinstance(value, list):
        for part in value:
            yield from required(part)


class EngineError(Exception):
    """Grammar 2 refused a schema, or failed in an answer."""


class Engines:
    """Runs the example `schema_masks` and llguidance with one vocabulary."""

    def __init__(self, program: Path, tokenizer: Path) -> None:
        self.tokenizer = llguidance.LLTokenizer(str(tokenizer))
        self.end = self.tokenizer.vocab_size
        tokens = [[] if self.tokenizer.is_special_token(id) else [*self.tokenizer.decode_bytes([id])] for id in range(self.end)]
        self.process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        print(json.dumps([*tokens, []]), file=self.process.stdin, flush=True)
        # Both engines are timed by CPU clocks, which other programs hardly disturb.
        self.clock = ctypes.c_int()
        ctypes.CDLL(None).clock_getcpuclockid(self.process.pid, ctypes.byref(self.clock))

    def ask(self, **request: Any) -> Any:
        print(json.dumps(request), file=self.process.stdin, flush=True)
        assert self.process.stdout
        answer = json.loads(self.process.stdout.readline())
        if "error" in answer:
            raise EngineError(answer["error"])
        return answer["result"]

    def follow(self, ids: list[int]) -> int | None:
        """Returns the nanoseconds of a text's masks, or None if one forbids its token."""
        began = time.clock_gettime_ns(self.clock.value)
        is_allowed = self.ask(follow=[*ids, self.end])
        return time.clock_gettime_ns(self.clock.value) - began if is_allowed else None

    def matcher(self, schema: Any) -> llguidance.LLMatcher:
        grammar = json.dumps({"grammars": [{"json_schema": schema}]})
        return llguidance.LLMatcher(self.tokenizer, grammar, log_level=0)

    def follow_with_llguidance(self, start: llguidance.LLMatcher, ids: list[int]) -> int | None:
        matcher = start.deep_copy()
        began = time.thread_time_ns()
        for id in ids:
            matcher.compute_bitmask()
            if not matcher.consume_token(id):
                return None
        matcher.compute_bitmask()
        return time.thread_time_ns() - began


def measure(engines: Engines, name: str, case: dict[str, Any], samples: int) -> Iterator[Any]:
    """Yields what to add to the totals, and prints each refusal and fault."""
    schema = case["schema"]
    matcher = engines.matcher(schema)
    yield {"schemas": 1, "accepted by llguidance": not matcher.is_error()}
    try:
        engines.ask(compile=schema)
    except EngineError as error:
        print(f"{name}: refused: {error}")
        if str(error).startswith("no value"):
            faults = (validator.fault(schema, test["data"]) for test in case.get("tests", []))
            yield {"unwritable": sum(fault is None for fault in faults)}
        return
    yield ["accepted"]
    for test in case.get("tests", []):
        text = json.dumps(whole(test["data"]), ensure_ascii=False)
        ids = engines.tokenizer.tokenize_str(text)
        ours = engines.follow(ids)
        is_valid = validator.fault(schema, test["data"]) is None
        yield ["valid instances" if is_valid else "invalid instances"]
        if is_valid != (ours is not None):
            kind = "unwritable" if is_valid else "wrongly allowed"
            print(f"{name}: {kind}: {text[:300]}")
            yield [kind]
        elif is_valid:
            pairs = engines.ask(encode=None)
            yield {"tokens": len(ids) + 1, "pairs": pairs, "too many pairs": pairs > MAX_PAIRS}
            if theirs := engines.follow_with_llguidance(matcher, ids):
                yield {"masks": len(ids) + 1, "ns": ours, "llguidance's ns": theirs}
    words = [json.dumps(name, ensure_ascii=False) + ":" for name in sorted({*required(schema)})]
    for _ in range(samples):
        if (text := engines.ask(sample=words)) is not None:
            yield ["samples"]
            if fault := validator.fault(schema, validator.parse(text)):
                print(f"{name}: invalid sample: {fault[:300]!r}")
                yield ["invalid samples"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", type=Path, required=True, help="the example schema_masks")
    parser.add_argument("--tokenizer", type=Path, required=True, help="a tokenizer.json")
    parser.add_argument("--count", type=int, default=300, help="files to take from each folder")
    parser.add_argument("--samples", type=int, default=3, help="random answers for each schema")
    parser.add_argument("folders", type=Path, nargs="+")
    args = parser.parse_args()
    engines = Engines(args.program, args.tokenizer)
    faults = 0
    for folder in args.folders:
        total: Counter[str] = Counter()
        for name, case in cases(folder, args.count):
            for counts in measure(engines, name, case, args.samples):
                total.update(counts)
        for key in "ns", "llguidance's ns":
            total[f"{key} per mask"] = total.pop(key, 0) // max(total["masks"], 1)
        print(f"== {folder.name}: {json.dumps(total)}", flush=True)
        kinds = "unwritable", "wrongly allowed", "invalid samples"
        faults += sum(total[kind] for kind in kinds)
    return int(faults > 0)


if __name__ == "__main__":
    raise SystemExit(main())
