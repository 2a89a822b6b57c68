"""A model folder without weights, and the texts and chats that are tokenized with it."""

from dataclasses import dataclass
from typing import Any

Chat = list[dict[str, str]]
Request = str | Chat
# Contents by file name: bytes, or a value that is written as JSON.
Files = dict[str, Any]
# Begins a template that would otherwise be refused, because it leaves out a message.
EVERY_MESSAGE = "{% for message in messages %}{{ message.content }}{% endfor %}|"


@dataclass(frozen=True)
class Case:
    name: str
    files: Files
    requests: list[Request]
    # The setting that Obelysk must name when it refuses the model.
    refusal: str | None = None
    # The tokenizer class discards parts of tokenizer.json, which Obelysk keeps. The reference is then the generic class.
    class_drops_parts: bool = False


def chat(*turns: str) -> Chat:
    """Builds a chat from turns such as "user:Hello". Its keys are sorted, as Obelysk gives them to a template."""
    pairs = (turn.split(":", 1) for turn in turns)
    return [{"content": content, "role": role} for role, content in pairs]


CHATS: list[Request] = [
    chat("user:Hi"),
    chat("system:Be brief.", 'user:  Two lines,\nand 12 "quotes" <b>&\'</b> Zoë 北京\n'),
    chat("user:One", "assistant:<think>\nHm.\n</think>\n\nTwo ", "user:Three"),
    chat("system:", "user:a", "user:b"),
]
