"""Remembers what a recorder's later exchanges may refer to, or must not reuse. `npm/index.js` has the same rules."""

from collections.abc import Mapping
from dataclasses import dataclass

from ._library import Rejected
from ._response import ToolCall, VerifiedResponse


@dataclass(frozen=True)
class _MadeCall:
    call: ToolCall
    prompt_tokens: int


class History:
    """The stored items and the calls of the responses that a recorder has verified."""

    def __init__(self, stored_items: Mapping[str, str]) -> None:
        """Start with the items of responses that the caller has verified."""
        self._items = dict(stored_items)
        self._calls: dict[str, _MadeCall] = {}

    def items_for(self, request: bytes) -> dict[str, str]:
        """Return the items that a request names. All of them together grow with the square of a conversation."""
        return {name: text for name, text in self._items.items() if name.encode() in request}

    def add(self, verdict: VerifiedResponse) -> None:
        """Remember a response, or raise Rejected if it gives a known id another meaning."""
        for name, text in verdict.stored_items.items():
            if self._items.get(name, text) != text:
                raise Rejected(f"the id {name!a} is that of an earlier response or item")
        calls = [_MadeCall(call, choice.prompt_tokens) for choice in verdict.choices for call in choice.message.tool_calls]
        for made in calls:
            earlier = self._calls.get(made.call.id, made)
            # An honest server repeats an id for the same prompt, even if other limits or sampling change the arguments.
            if earlier.call != made.call and earlier.prompt_tokens != made.prompt_tokens:
                raise Rejected(f"the id {made.call.id!a} is that of another call in an earlier response")
        self._items |= verdict.stored_items
        for made in calls:
            self._calls.setdefault(made.call.id, made)
