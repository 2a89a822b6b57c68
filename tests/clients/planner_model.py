"""Writes a scripted model that plans a trip: it reasons, calls tools, and then reports in JSON. Without tools it says "Ok."

Its chat template ends each prompt with the token that begins the right script. Like SmolLM3's, it has the date.

Usage: planner_model.py NEW_FOLDER   (with protocol/bindings/tests on PYTHONPATH)
"""

import json
import sys
from pathlib import Path

from scripted_model import END, TURN, Model, write

TRIP = {"city": "Oslo", "departure": "2031-05-17", "umbrella": True}
REPLY, ONE, BOTH, REPORT = STARTS = (b"<|reply|>", b"<|one|>", b"<|both|>", b"<|report|>")
TEMPLATE = """\
{%- set names = tools | map(attribute='function.name') | list if tools else [] %}
{%- if tools %}{{ strftime_now('%Y') }} {{ names | join(' ') }}{% endif %}
{%- for message in messages %}
    {{- '<|reply|>' if message.role == 'assistant' else '<|turn|>' }}{{ message.content or '' }}
    {%- for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|end|>
{%- endfor %}
{%- if add_generation_prompt %}
    {%- if not tools %}<|reply|>
    {%- elif messages[-1].role == 'tool' %}<|report|>
    {%- else %}{{ '<|both|>' if 'departure_date' in names else '<|one|>' }}
    {%- endif %}
{%- endif %}"""


def call(name: str, arguments: object) -> bytes:
    """Returns the JSON of a call."""
    return json.dumps({"name": name, "arguments": arguments}).encode()


# A token always has the same successor, so the scripts split their tags in different places.
LAST_CALL = (call("weather", {"city": "Oslo"}), b"\n</tool_call>", END)
FIRST_CALL = (b"<tool_call>", b"\n" + call("departure_date", {"city": "Oslo"}) + b"\n", b"</tool_call>")
SCRIPTS = (
    (b"O", b"k", b".", END),
    (ONE, b"<tool_call>\n", *LAST_CALL),
    (BOTH, b"<think>", b"I need both tools.", b"</think>", *FIRST_CALL, b"\n<tool_call>\n", *LAST_CALL),
    (REPORT, b"<think>\n", b"Now I know.", b"\n</think>", json.dumps(TRIP).encode(), END),
    # For a demanded call, the server ends the prompt with the quote before the tool's name.
    (b'"', call("final_result", TRIP).removeprefix(b'{"name": "'), b"\n</tool_call>", END),
)

if __name__ == "__main__":
    write(Path(sys.argv[1]), Model(SCRIPTS, TEMPLATE, (END, TURN, *STARTS), added=(b"<think>", b"</think>"), positions=1024))
