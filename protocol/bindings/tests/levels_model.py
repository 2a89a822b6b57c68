"""Writes the scripted model of `levels.test.js`. The user's message is the token that begins the script of the answer.

Usage: levels_model.py NEW_FOLDER
"""

import sys
from pathlib import Path

from scripted_model import CALL, END, TURN, Model, write

TALK, PAY, CONTACT, COUNT = STARTS = (b"@talk", b"@pay", b"@contact", b"@count")
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}{% for m in messages %}<|turn|>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}{% endfor %}"
)
SCRIPTS = (
    (b"Ok.", END),
    (TALK, b"Ok."),
    (PAY, *CALL, END),
    (CONTACT, b'{"name": "Al"', b', "phone": "1"', b', "email": "a"', b', "age": 3', b"}", END),
    # This list never ends.
    (COUNT, b"[", b"1", b",", b"1"),
)

if __name__ == "__main__":
    write(Path(sys.argv[1]), Model(SCRIPTS, TEMPLATE, (END, TURN), added=STARTS, positions=2048))
