"""Gives the same model folders, texts and chats to `obelysk tokenize` and to `transformers`, and compares the token ids."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import templates
import variants
from case import Case, Request
from jinja2 import TemplateError
from transformers import AutoTokenizer, PreTrainedTokenizerFast


def write(case: Case, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    for name, content in case.files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())


def reference_ids(tokenizer: Any, request: Request) -> list[int] | None:
    """None if the template refuses the chat."""
    if isinstance(request, str):
        return tokenizer(request)["input_ids"]
    try:
        return tokenizer.apply_chat_template(request, add_generation_prompt=True)["input_ids"]
    except (TemplateError, TypeError):
        return None


def tokenize(obelysk: str, case: Case, folder: Path) -> subprocess.CompletedProcess[str]:
    batch = folder.with_suffix(".jsonl")
    lines = [{"prompt": request} if isinstance(request, str) else {"messages": request} for request in case.requests]
    batch.write_text("".join(json.dumps(line) + "\n" for line in lines))
    command = [
        obelysk,
        "--home",
        str(folder.with_name("home")),
        "tokenize",
        "--model",
        str(folder),
        "--batch",
        str(batch),
        "--skip-invalid",
        "--json",
    ]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def differences(obelysk: str, case: Case, folder: Path) -> Iterator[str]:
    write(case, folder)
    ran = tokenize(obelysk, case, folder)
    if case.refusal is not None:
        if ran.returncode != 2 or case.refusal not in ran.stderr + ran.stdout:
            yield f"not refused for `{case.refusal}`: exit code {ran.returncode}, {ran.stderr}"
        return
    tokenizer = AutoTokenizer.from_pretrained(folder)
    expected = [reference_ids(tokenizer, request) for request in case.requests]
    if case.class_drops_parts:
        tokenizer = PreTrainedTokenizerFast.from_pretrained(folder)
        by_class, expected = expected, [reference_ids(tokenizer, request) for request in case.requests]
        if by_class == expected:
            yield "AutoTokenizer now keeps all of tokenizer.json: remove this exception, also in docs/reference/architectures.md"
    if not any(expected):
        yield "transformers refuses every request, so this case compares nothing"
    if ran.returncode != 0:
        yield f"exit code {ran.returncode}: {ran.stderr}"
        return
    result = json.loads(ran.stdout)
    found = dict(zip(result["lines"], result["ids"], strict=True))
    reasons = {refused["line"]: refused["reason"] for refused in result["refused"]}
    for line, (request, ids) in enumerate(zip(case.requests, expected, strict=True), start=1):
        if found.get(line) != ids:
            ours = tokenizer.convert_ids_to_tokens(found[line]) if line in found else reasons[line]
            yield f"{request!r}\n    transformers: {ids and tokenizer.convert_ids_to_tokens(ids)}\n    obelysk:      {ours}"


def main() -> int:
    obelysk, work, names = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
    cases = requests = failed = 0
    for case in chain(variants.cases(work / "hub"), templates.cases()):
        if names and not any(name in case.name for name in names):
            continue
        found = list(differences(obelysk, case, work / "model"))
        cases += 1
        requests += len(case.requests)
        failed += bool(found)
        for difference in found[:2]:
            print(f"DIFFERENT, {case.name}: {difference}")
    print(f"{cases} models, {requests} texts and chats: {failed} models differ")
    return int(failed > 0 or cases == 0)


if __name__ == "__main__":
    sys.exit(main())
