"""An agent with one tool, written with Anthropic's SDK. It knows nothing about proofs.

Usage: anthropic_agent.py MODEL TASK [WORDS_TO_ADD]   (with ANTHROPIC_BASE_URL and ANTHROPIC_API_KEY)
"""

import subprocess
import sys

from anthropic import Anthropic, beta_tool


@beta_tool
def bash(command: str) -> str:
    """Runs a shell command, and returns its output."""
    return subprocess.run(command, shell=True, capture_output=True, text=True, timeout=60).stdout


added_words = int(sys.argv[3]) if len(sys.argv) > 3 else 0
runner = Anthropic().beta.messages.tool_runner(
    model=sys.argv[1],
    max_tokens=256,
    system="You are a careful assistant." + " note" * added_words,
    messages=[{"role": "user", "content": sys.argv[2]}],
    tools=[bash],
    stream=True,
)
for stream in runner:
    print("".join(stream.text_stream))
