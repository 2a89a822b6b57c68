#!/usr/bin/env python3
"""Checks for `obelysk audit --check`: reads an answer from standard input, prints the result. No answer is executed."""

import argparse
import ast
import json
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from decimal import Decimal
from typing import Any

Result = tuple[bool, str]
NUMBER = r"-?\d{1,12}(?:\.\d{1,12})?"
# Two operands that are no part of a longer expression or number, and a result that is none either.
EQUATION = re.compile(rf"(?<![\w.,+*/^-])(?<![+*/^-] )({NUMBER}) ?([-+*/]) ?({NUMBER}) ?= ?({NUMBER})(?![\w%]|[.,]\d| ?[-+*/^])")


def code(text: str) -> str:
    """Return the first fenced block, or all of a text without one."""
    fenced = re.search(r"```[^\n]*\n(.*?)```", text, re.DOTALL)
    return fenced.group(1) if fenced else text


def parses(language: str, text: str) -> Result:
    """Return whether a text is JSON, Python, or one statement of SQLite's SQL, whatever tables it names."""
    try:
        if language == "json":
            json.loads(text, parse_constant=int)
        elif language == "python":
            ast.parse(text)
        else:
            database = sqlite3.connect(":memory:")
            # Some of these take effect while they are parsed.
            database.set_authorizer(lambda action, *_: sqlite3.SQLITE_IGNORE * (action == sqlite3.SQLITE_PRAGMA))
            database.execute(f"EXPLAIN {text}")
    except (ValueError, SyntaxError, RecursionError, MemoryError, sqlite3.Error) as error:
        if not str(error).startswith("no such "):
            return False, str(error)[:200]
    return True, ""


def sums(text: str) -> Result:
    """Return whether equations such as 12 * 3 = 36 hold, quotients to as many digits as they have."""
    found = list(EQUATION.finditer(text))
    for equation in found:
        a, b, said = (Decimal(equation.group(i)) for i in (1, 3, 4))
        if equation.group(2) == "/":
            holds = b != 0 and abs(a / b - said) < Decimal(10) ** int(said.as_tuple().exponent)
        else:
            holds = said == {"+": a + b, "-": a - b, "*": a * b}[equation.group(2)]
        if not holds:
            return False, f"{equation.group(0)} is false"
    return True, f"{len(found)} equations"


def judge(entry: dict[str, Any], model: str, log: str, least: int) -> Result:
    """Return a model's opinion, which is an answer in a log of its own, and can be audited in turn."""
    asked = json.dumps(entry["asked"], ensure_ascii=False)
    prompt = f"Question: {asked}\nAnswer: {entry['text']}\nRate this answer from 0 to 10. Reply with the number alone."
    with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as request:
        print(json.dumps({"messages": [{"role": "user", "content": prompt}]}), file=request, flush=True)
        command = [os.environ.get("OBELYSK", "obelysk"), "generate", "--model", model, "--batch", request.name]
        made = subprocess.run([*command, "--max-tokens", "8", "--log", log, "--json"], stdout=subprocess.PIPE, check=False)
    if made.returncode != 0:
        sys.exit(f"{model} gave no opinion: {made.stdout.decode(errors='replace')}")
    mark = re.match(r"\W*(10|\d)\b", json.loads(made.stdout)["texts"][0]["completion"])
    if not mark:
        return False, f"{model} gave no mark"
    return int(mark.group(1)) >= least, f"{mark.group(1)} of 10, model-labelled by {model}"


def main() -> None:
    """Run the check that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    checks = parser.add_subparsers(dest="check", required=True)
    for name in ("json", "python", "sql", "sums"):
        checks.add_parser(name)
    opinion = checks.add_parser("judge")
    opinion.add_argument("model", help="a registered model with a chat template; OBELYSK names the program")
    opinion.add_argument("log", help="folder for the log of its opinions")
    opinion.add_argument("--least", type=int, default=5, help="the lowest mark that passes")
    args, entry = parser.parse_args(), json.load(sys.stdin.buffer)
    if args.check == "judge":
        passed, detail = judge(entry, args.model, args.log, args.least)
    else:
        passed, detail = sums(entry["text"]) if args.check == "sums" else parses(args.check, code(entry["text"]))
    print(json.dumps({"passed": passed, "detail": detail}))


if __name__ == "__main__":
    main()
