"""Proves texts with a toy model, and writes a table of the CLI's verdicts on true and changed texts.

Arguments: the obelysk binary, and an output folder that does not exist yet.
"""

import json
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

GOLDEN = Path(__file__).resolve().parents[3] / "tests" / "golden"
MODEL = GOLDEN / "74861ab" / "home" / "models" / "drawn"
GROUPED = GOLDEN / "c9cbc35e" / "home" / "models" / "grouped"
ALLOW = "--allow=unchecked_weights,unchecked_scale,unchecked_template,unchecked_end,uncompared_prompt,early_cutoff"
"""The table has the warnings of each verdict, and the packages' tests check that they reject by default."""
END_TOKEN = "</s>"
CHAT = [{"role": "system", "content": "Be brief"}, {"role": "user", "content": "Café?"}]


@dataclass(frozen=True)
class Case:
    """A proof with the options of Python's `verify`, and the CLI's exit code: 0 accepted, 1 rejected, 2 unusable."""

    name: str
    proof: Path
    code: int
    options: dict[str, Any] = field(default_factory=dict)
    folder: Path = MODEL
    unusable: str = ""
    """A pattern of the packages' error, which names other remedies than the CLI's."""


class Program:
    """Runs the CLI in a scratch folder."""

    def __init__(self, path: str, folder: Path) -> None:
        self.path = path
        self.folder = folder
        self.model = Path(shutil.copytree(MODEL, folder / "model"))

    def run(self, arguments: list[str], code: int = 0) -> dict[str, Any]:
        """Return a command's JSON, and exit unless it has this exit code."""
        command = [self.path, "--home", str(self.folder / "home"), "--json", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        if result.returncode != code:
            sys.exit(f"{command}: exit code {result.returncode} instead of {code}\n{result.stdout}{result.stderr}")
        output: dict[str, Any] = json.loads(result.stdout or "{}")
        return output

    def prove(self, name: str, requests: list[dict[str, Any]], command: str = "prove") -> Path:
        """Prove a batch of requests."""
        batch, proof = self.folder / f"{name}.jsonl", self.folder / f"{name}.obk"
        batch.write_text("".join(json.dumps(request) + "\n" for request in requests))
        self.run([command, "--model", str(self.model), "--batch", str(batch), "--out", str(proof)])
        return proof

    def tokenize(self, text: str) -> list[int]:
        """Return a text's token ids, without the start token."""
        ids: list[int] = self.run(["tokenize", "--model", str(self.model), "--prompt", text])["ids"][0]
        return ids[1:]

    def changed_folder(self, name: str, content: bytes | None) -> Path:
        """Return a copy of the model's folder in which one file has this content, or is missing."""
        folder = Path(shutil.copytree(MODEL, self.folder / f"{'without' if content is None else 'other'}-{name}"))
        if content is None:
            (folder / name).unlink()
        else:
            (folder / name).write_bytes(content)
        return folder


def flags(options: dict[str, Any]) -> list[str]:
    """Return the CLI's flags for the packages' options."""
    words = []
    for name, value in options.items():
        if name == "messages":
            words += ["--chat", *(f"--{'system' if m['role'] == 'system' else 'prompt'}={m['content']}" for m in value)]
        elif name == "logit_bias":
            words += [f"--logit-bias={token}={bias}" for token, bias in value.items()]
        else:
            flag = "--" + name.replace("_", "-")
            words.append(flag if value is True else f"{flag}={value}")
    return words


def own_answer_cases(program: Program) -> list[Case]:
    """Return cases for the model's own answers to a chat and to a plain prompt, in one proof."""
    proof = program.prove("own", [{"messages": CHAT, "max_tokens": 3}, {"prompt": "Hi", "max_tokens": 2}])
    chat, plain = program.run(["verify", str(proof), "--model", str(MODEL), ALLOW])["texts"]
    true = {"messages": CHAT, "completion": chat["completion"]}
    cases = [
        Case("nothing expected", proof, 0),
        Case("true chat", proof, 0, true),
        Case("with its limit", proof, 0, true | {"max_tokens": 3}),
        Case("true second sequence", proof, 0, {"prompt": "Hi", "completion": plain["completion"], "sequence": 1}),
        Case("completion without its prompt", proof, 0, {"completion": chat["completion"]}),
        Case("changed completion", proof, 1, true | {"completion": chat["completion"] + " "}),
        Case("shortened completion", proof, 1, true | {"completion": chat["completion"][:-1]}),
        Case("changed question", proof, 1, true | {"messages": [CHAT[0], {"role": "user", "content": "Cafe?"}]}),
        Case("missing system message", proof, 1, true | {"messages": CHAT[1:]}),
        Case("prompt of another sequence", proof, 1, {"prompt": "Hi"}),
        Case("no such sequence", proof, 1, true | {"sequence": 2}),
        Case("cut off", proof, 1, true | {"ended": True}),
        Case("empty prompt", proof, 2, {"prompt": " "}, unusable="prompt is empty"),
        Case("text for a decoder", proof, 2, {"text": "Hi"}, unusable="is a decoder"),
    ]
    changes = [
        *((name, (MODEL / name).read_bytes() + b" ") for name in ("manifest.json", "tokenizer.json", "tokenizer_config.json")),
        ("chat_template.jinja", b"{{ messages[0].content }}"),
        ("tokenizer_config.json", None),
    ]
    folders = [(name, program.changed_folder(name, content)) for name, content in changes]
    return cases + [Case(folder.name, proof, 2, true, folder, unusable=name) for name, folder in folders]


def served_answer_cases(program: Program) -> list[Case]:
    """Return cases for an answer that another engine could have served: one character in two tokens, with gaps of about 4."""
    messages = [{"role": "user", "content": "What!"}]
    proof = program.prove("served", [{"messages": messages, "completion_ids": program.tokenize("é")}])
    exact = {"messages": messages, "completion": "é", "max_tokens": 2}
    return [
        Case("within the tolerance", proof, 0, exact | {"tolerance": 10}),
        Case("without a tolerance", proof, 1, exact),
        Case("outside the tolerance", proof, 1, exact | {"tolerance": 1}),
        Case("changed within the tolerance", proof, 1, exact | {"tolerance": 10, "completion": "e"}),
        Case("absurd tolerance", proof, 2, exact | {"tolerance": 11}, unusable="a tolerance is"),
    ]


def scored_text_cases(program: Program) -> list[Case]:
    """Return cases for a text with log-probabilities, which has a stop sequence and ends with the end token."""
    text = "né, ok. No"
    proof = program.prove("scored", [{"messages": CHAT, "completion_ids": program.tokenize(text + END_TOKEN)}], "score")
    true = {"messages": CHAT, "completion": text, "scored": True, "ended": True}
    return [
        Case("scored", proof, 0, true),
        Case("scored with an unexpected end token", proof, 1, {"messages": CHAT, "completion": text, "scored": True}),
        Case("scored, but expected as an answer", proof, 1),
        Case("with its end token", proof, 0, true | {"completion": text + END_TOKEN}),
        Case("cut at a stop sequence", proof, 0, true | {"completion": "né, ok. ", "stop": "No"}),
        Case("cut before a stop sequence", proof, 1, true | {"completion": "né", "stop": "No"}),
        Case("beyond a stop sequence", proof, 1, true | {"stop": "No"}),
    ]


def top_k_cases(program: Program) -> list[Case]:
    """Return cases for an answer that was sampled from the likeliest tokens."""
    proof = program.folder / "top-k.obk"
    sampling = {"prompt": "Hi", "temperature": 0.8, "seed": 5, "top_k": 5}
    program.run(["prove", "--model", str(program.model), *flags(sampling), "--max-tokens=2", "--out", str(proof)])
    return [Case("top-k", proof, 0, sampling), Case("other top-k", proof, 1, sampling | {"top_k": 6})]


def penalty_cases(program: Program) -> list[Case]:
    """Return cases for an answer with every option of a decoding, which needs a model with layer groups."""
    proof, model = program.folder / "penalties.obk", shutil.copytree(GROUPED, program.folder / "grouped")
    sampling = {"prompt": "Hi", "temperature": 0.8, "seed": 5}
    penalties = {"repetition_penalty": 1.1, "presence_penalty": 0.5, "frequency_penalty": -0.25}
    true = sampling | penalties | {"top_k": 5, "top_p": 0.9, "min_p": 0.01, "logit_bias": {"7": -100, "12": 1.5}}
    program.run(["prove", "--model", str(model), *flags(true), "--max-tokens=2", "--out", str(proof)])
    changes = {"min_p": 0.02, "presence_penalty": 0, "logit_bias": {"7": -100}}
    return [
        Case("penalties", proof, 0, true, GROUPED),
        Case("unexpected penalties", proof, 1, sampling, GROUPED),
        *(Case(f"other {name}", proof, 1, true | {name: value}, GROUPED) for name, value in changes.items()),
    ]


def golden_cases() -> list[Case]:
    """Return cases for a sampled answer, and for a manifest that covers only the tokenizer."""
    sampled, old = GOLDEN / "74861ab" / "proofs" / "drawn-1.obk", GOLDEN / "b880065"
    return [
        Case("sampled", sampled, 0, {"prompt": "Hi", "temperature": 0.8, "seed": 5}),
        Case("sampled with another seed", sampled, 1, {"prompt": "Hi", "temperature": 0.8, "seed": 6}),
        Case("older manifest", old / "proofs" / "decoder-1.obk", 0, {"prompt": "Hi"}, old / "home" / "models" / "decoder"),
    ]


def row(program: Program, case: Case) -> dict[str, Any]:
    """Return a case with the CLI's verdict on it."""
    found = program.run(["verify", str(case.proof), "--model", str(case.folder), ALLOW, *flags(case.options)], case.code)
    given = {"name": case.name, "proof": str(case.proof), "folder": str(case.folder), "options": case.options}
    if case.code == 2:
        return given | {"unusable": case.unusable}
    if case.code == 1:
        # The CLI goes on to explain its flags.
        return given | {"reason": re.split(r"\. --tolerance T|\. Whoever chose|: if you asked", found["reason"])[0]}
    # The packages report an ending only if the model id covers the end tokens.
    is_covered = json.loads((case.folder / "manifest.json").read_text())["format"] > 1
    texts = [
        {"prompt": text["prompt"], "completion": text["completion"].removesuffix(END_TOKEN), "end": end if is_covered else None}
        for text, end in zip(found["texts"], found["ends"], strict=True)
    ]
    verdict = {key: found[key] for key in ("scores", "decoding")}
    return given | verdict | {"texts": texts, "warning_codes": sorted(found["warning_codes"])}


def main(path: str, folder: Path) -> None:
    """Write the proofs and `texts.json`."""
    program = Program(path, folder)
    proved = [*own_answer_cases(program), *served_answer_cases(program), *scored_text_cases(program), *top_k_cases(program)]
    rows = [row(program, case) for case in (*proved, *penalty_cases(program), *golden_cases())]
    print(f"{len(rows)} comparisons of texts, {sum('texts' in row for row in rows)} of them accepted by {path}")
    (folder / "texts.json").write_text(json.dumps(rows, indent=1))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
