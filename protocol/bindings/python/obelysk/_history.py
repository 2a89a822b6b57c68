"""Remembers what a recorder's later exchanges may refer to, or must not reuse. `npm/index.js` has the same rules."""

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ._library import Rejected
from ._response import ToolCall, VerifiedReceipt, VerifiedResponse


@dataclass(frozen=True)
class _MadeCall:
    call: ToolCall
    prompt_tokens: int


class History:
    """The stored items and the calls of the responses that a recorder has verified."""

    def __init__(self, stored_items: Mapping[str, str], max_entries: int | None = None) -> None:
        """Start with the items of responses that the caller has verified. Only the last `max_entries` of a kind stay."""
        self._max_entries = max_entries
        self._lock = threading.Lock()
        self._items = dict(stored_items)
        self._calls: dict[str, _MadeCall] = {}

    def items_for(self, request: bytes) -> dict[str, str]:
        """Return the items that a request names. All of them together grow with the square of a conversation."""
        with self._lock:
            return {name: text for name, text in self._items.items() if name.encode() in request}

    def add(self, verdict: VerifiedResponse | VerifiedReceipt, prompt_tokens: Iterable[int]) -> None:
        """Remember a response with its prompts' lengths, or raise Rejected if it gives a known id another meaning."""
        messages = [choice.message for choice in verdict.choices]
        calls = [
            _MadeCall(call, count) for message, count in zip(messages, prompt_tokens, strict=True) for call in message.tool_calls
        ]
        with self._lock:
            self._add(verdict.stored_items, calls)
            for entries in (self._items, self._calls):
                while self._max_entries is not None and len(entries) > self._max_entries:
                    del entries[next(iter(entries))]

    def _add(self, stored_items: dict[str, str], calls: list[_MadeCall]) -> None:
        for name, text in stored_items.items():
            if self._items.get(name, text) != text:
                raise Rejected(f"the id {name!a} is that of an earlier response or item")
        for made in calls:
            earlier = self._calls.get(made.call.id, made)
            # An honest server repeats an id for the same prompt, even if other limits or sampling change the arguments.
            if earlier.call != made.call and earlier.prompt_tokens != made.prompt_tokens:
                raise Rejected(f"the id {made.call.id!a} is that of another call in an earlier response")
        self._items |= stored_items
        for made in calls:
            self._calls.setdefault(made.call.id, made)
