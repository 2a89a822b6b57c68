"""Copies a checkpoint, and gives it a ChatML template with tools. That of SmolLM2-135M has none.

Usage: agent_model.py CHECKPOINT_FOLDER NEW_FOLDER
"""

import shutil
import sys
from pathlib import Path

TEMPLATE = r"""
{%- if tools %}{{ '<|im_start|>system\nTools:' }}
    {%- for tool in tools %} {{ tool.function.name }}({{ tool.function.parameters.properties | join(', ') }}){% endfor %}
    {{- '<|im_end|>\n' }}
{%- endif %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role.replace('tool', 'user') + '\n' + message.content }}
    {%- for call in message.tool_calls %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

if __name__ == "__main__":
    shutil.copytree(sys.argv[1], sys.argv[2], dirs_exist_ok=True)
    Path(sys.argv[2], "chat_template.jinja").write_text(TEMPLATE)
    # The pocket decoder brings long texts of its own, which make registering slow.
    for text in (Path(sys.argv[2], name) for name in ("calibration.txt", "eval.txt")):
        if text.exists():
            text.write_text(text.read_text()[:2000])
