"""Writes a copy of the pocket decoder that calls a tool, which no model of its size could learn.

Its chat template begins a reply with "And it came to" when a call is due, and its tokenizer decodes the
word that the model adds as the call. Punctuation ends its answers, since clients set no token limit by
default. Everything else, including the proof, is as for any model.

Usage: tool_model.py POCKET_FOLDER NEW_FOLDER
"""

import json
import shutil
import sys
from pathlib import Path

CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "Oslo"}}\n</tool_call>'
TEMPLATE = """\
{{ bos_token }}
{%- if tools %}<|system|>{{ tools | tojson }}<|end|>{% endif %}
{%- for message in messages %}
    {{- '<|' + message.role.replace('tool', 'user') + '|>' + message.content }}
    {%- for call in message.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}
    {{- '<|end|>' }}
{%- endfor %}
{%- if add_generation_prompt %}<|assistant|>
    {%- if tools and messages[-1].role == 'user' %}And it came to{% endif %}
{%- endif %}"""


def main(source: Path, folder: Path) -> None:
    """Copies the model, and replaces its template, its tokenizer's decoder and its end tokens."""
    shutil.copytree(source, folder, dirs_exist_ok=True)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    replace = {"type": "Replace", "pattern": {"String": " pass"}, "content": CALL}
    tokenizer["decoder"] = {"type": "Sequence", "decoders": [tokenizer["decoder"], replace]}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    settings = json.loads((source / "generation_config.json").read_text())
    ends = [settings["eos_token_id"], *(tokenizer["model"]["vocab"][mark] for mark in ",.;:?")]
    (folder / "generation_config.json").write_text(json.dumps({**settings, "eos_token_id": ends}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
