"""Compares the prompts that `obelysk serve` builds for tools and earlier calls, at level 0.2.2, with those of `transformers`.

Usage: tool_prompts.py OBELYSK FOLDER [NAME…]   (with protocol/bindings/tests on PYTHONPATH)
"""

import json
import shutil
import subprocess
import sys
import urllib.request
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import scripted_model
from transformers import PreTrainedTokenizerFast

TEMPLATES = (
    "qwen2_5 qwen3 qwen3_thinking_2507 qwen3_coder qwen3_5_think llama3_1 llama3_2 gptoss gemma4 mistral_medium_3_5 glm4moe "
    "glm4_7 nemotron_3_nano"
)
# The server finds the notation of calls by these special tokens.
HARMONY = "<|start|> <|channel|> <|message|> <|constrain|> <|call|> <|return|>"
SPECIAL = '</s> <|im_end|> <|eot_id|> [TOOL_CALLS] [ARGS] <|tool_call> <tool_call|> <|"|> <|tool_response>'
# No object has its keys in alphabetical order, and a schema's `type` is not always first.
LINES = {"type": "object", "properties": {"to": {"type": "integer"}, "from": {"type": "integer"}}}
PROPERTIES = {
    "path": {"description": "Zoë's <file>", "type": "string"},
    "old": {"type": "string", "enum": ["x", "y"]},
    "lines": LINES,
    "name": {"type": "number", "minimum": 0.1},
}
SCHEMA = {"required": ["path", "old"], "properties": PROPERTIES, "type": "object"}
FUNCTION = {"name": "edit", "description": "Edits a file.", "parameters": SCHEMA}
ARGUMENTS = {"path": 'Zoë "Z"\n<b>', "old": "x", "lines": {"to": 9, "from": 2}, "name": 1.5}
CALL_ID = "call00001"


def chat(arguments: object) -> dict[str, Any]:
    """Returns a question, a call and its result, with the tools."""
    call = {"id": CALL_ID, "type": "function", "function": {"name": "edit", "arguments": arguments}}
    messages = [
        {"role": "user", "content": "Fix it."},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "Done.", "tool_call_id": CALL_ID, "name": "edit"},
    ]
    return {"messages": messages, "tools": [{"type": "function", "function": FUNCTION}]}


def write_model(name: str, folder: Path) -> None:
    """Writes a tiny model with a published template."""
    template = Path(str(distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja"))).read_text()
    special = (scripted_model.END, *(HARMONY if name == "gptoss" else SPECIAL).encode().split())
    scripted_model.write(folder, scripted_model.Model(((b"a", scripted_model.END),), template, special, (), positions=4096))
    config = {"chat_template": template, "bos_token": "<|end|>", "eos_token": "<|end|>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))


def served_ids(address: str, name: str) -> list[int]:
    """Returns the prompt of the chat, whose arguments are written as models write them."""
    fields = {"model": name, "oldest_verifier": "0.2.2", "max_tokens": 1, "return_token_ids": True}
    body = json.dumps(chat(json.dumps(ARGUMENTS, ensure_ascii=False)) | fields).encode()
    request = urllib.request.Request(f"{address}/chat/completions", body, {"content-type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
        return list(json.load(response)["prompt_token_ids"])


def main() -> int:
    work, wanted = Path(sys.argv[2]) / "tools", sys.argv[3:]
    names = [name for name in TEMPLATES.split() if not wanted or any(part in f"template {name}" for part in wanted)]
    if not names:
        return 0
    shutil.rmtree(work, ignore_errors=True)
    obelysk = [sys.argv[1], "--home", str(work / "home"), "--json"]
    for name in names:
        write_model(name, work / name)
        subprocess.run([*obelysk, "model", "register", str(work / name), "--name", name], stdout=subprocess.DEVNULL, check=True)
    command = [*obelysk, "serve", *(f"--model={name}" for name in names), "--listen=127.0.0.1:0", "--prove=requested"]
    failed = 0
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout
            address = json.loads(server.stdout.readline())["address"]
            for name in names:
                tokenizer = PreTrainedTokenizerFast.from_pretrained(work / name)
                given = chat(ARGUMENTS)
                expected = tokenizer.apply_chat_template(given["messages"], given["tools"], add_generation_prompt=True)
                if (found := served_ids(address, name)) != expected["input_ids"]:
                    failed += 1
                    theirs, ours = (tokenizer.decode(expected["input_ids"]), tokenizer.decode(found))
                    print(f"DIFFERENT, tools {name}:\n    transformers: {theirs!r}\n    obelysk:      {ours!r}")
        finally:
            server.terminate()
    print(f"{len(names)} templates with tools: {failed} differ")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
