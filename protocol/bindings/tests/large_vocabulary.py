"""Provides a scripted model with as many tokens as Qwen, and the stored responses in the folder of the same name.

Registering the model is slow, and its tokenizer is large. So the folder has all but the tokenizer, which is generated again.
To write the folder anew, give the obelysk binary as the argument.
"""

import itertools
import json
import shutil
import string
import subprocess
import sys
import tempfile
from pathlib import Path

import responses
import scripted_model
from scripted_model import END, TURN, Model

TOKENS = 151_936
STORED = Path(__file__).resolve().with_suffix("")
FILES = ("registered.obr", "manifest.json", "config.json", "tokenizer_config.json")
CHAT = {"model": "scripted", "messages": [{"role": "user", "content": "Which planet is red?"}], "oldest_verifier": "0.2.2"}
SCHEMA = {"type": "object", "properties": {"planet": {"type": "string"}}, "required": ["planet"], "additionalProperties": False}
FORMAT = {"type": "json_schema", "json_schema": {"name": "answer", "strict": True, "schema": SCHEMA}}
REQUESTS = {"plain": CHAT, "schema": CHAT | {"response_format": FORMAT}}
ANSWER = b'{"planet": "Mars"}'


def model() -> Model:
    """Return the model. Its further tokens are the shortest runs of letters and spaces."""
    small = Model(((ANSWER, END),), special=(END, TURN), added=())
    letters = f" {string.ascii_lowercase}".encode()
    runs = itertools.chain.from_iterable(itertools.product(letters, repeat=length) for length in itertools.count(2))
    merged = tuple(map(bytes, itertools.islice(runs, TOKENS - len(small.tokens))))
    return Model(small.scripts, special=small.special, added=(), merged=merged)


def restore(folder: Path) -> None:
    """Fill a folder with the stored files and the tokenizer. A verifier compares that with the stored manifest."""
    shutil.copytree(STORED, folder, dirs_exist_ok=True)
    (folder / "tokenizer.json").write_text(json.dumps(scripted_model.tokenizer(model())))


def record(binary: str, folder: Path) -> None:
    """Register the model in an empty folder, and store its responses with their proofs."""
    program = [binary, "--home", str(folder / "home")]
    scripted_model.write(folder / "checkpoint", model())
    options = ["--name", "scripted", "--weights", "int16", "--accept-low-fidelity"]
    subprocess.run([*program, "model", "register", folder / "checkpoint", *options], check=True)
    STORED.mkdir(exist_ok=True)
    for name in FILES:
        shutil.copyfile(folder / "home/models/scripted" / name, STORED / name)
    with responses.serve(program, folder) as send:
        for name, request in REQUESTS.items():
            response = json.loads(send("chat/completions", request))
            (STORED / f"{name}.json").write_text(json.dumps({"request": request, "response": response}))
            (STORED / f"{name}.obk").write_bytes(send(f"proofs/{response['id']}/proof.obk?wait=60&grammar=2"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(sys.argv[1], Path(temporary))
