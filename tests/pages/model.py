"""Writes a scripted model that answers "table" with a wide table, "markup" with HTML, and anything else with one sentence.

Usage: model.py NEW_FOLDER   (with protocol/bindings/tests on PYTHONPATH)
"""

import sys
from pathlib import Path

from scripted_model import END, TURN, Model, write

REPLY, TABLE, MARKUP = STARTS = (b"<|reply|>", b"<|table|>", b"<|markup|>")
TEMPLATE = """\
{%- for message in messages %}{{ '<|reply|>' if message.role == 'assistant' else '<|turn|>' }}{{ message.content }}<|end|>
{%- endfor %}
{%- if add_generation_prompt %}
    {%- if 'table' in messages[-1].content %}<|table|>
    {%- elif 'markup' in messages[-1].content %}<|markup|>
    {%- else %}<|reply|>
    {%- endif %}
{%- endif %}"""
SCRIPTS = (
    (b"Mars", b" is", b" the", b" red", b" planet", b".", END),
    (
        TABLE,
        b"| Planet | Circumference | Temperature | Atmosphere | Satellites | Discovery |\n",
        b"|---|---|---|---|---|---|\n",
        b"| Mars | 21,344 km | freezing | carbon dioxide | Phobos and Deimos | prehistoric |\n",
        END,
    ),
    (MARKUP, b'<img src="/injected" onerror="document.title=1">', b" **bold** [link](javascript:alert(1))", END),
)

if __name__ == "__main__":
    write(Path(sys.argv[1]), Model(SCRIPTS, TEMPLATE, (END, TURN, *STARTS), added=(), positions=1024))
