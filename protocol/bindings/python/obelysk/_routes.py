"""Says what a recorded request asks for, by its route, and with which API key. `npm/index.js` has the same rules."""

import re
from typing import Any

_APIS = {"chat/completions": "chat", "completions": "completions", "responses": "responses", "messages": "messages"}
"""The verifier's name for the API of each route that generates text."""
GENERATION_ROUTE = re.compile(f"/({'|'.join(_APIS)})$")
_ROUTE_WITHOUT_ANSWER = re.compile(r"/(proofs/[^/]+|messages/count_tokens)$")
_ANY_ROUTE = re.compile(r"(/chat)?/[^/]*$")


def asks_model(request: Any) -> bool:
    """Unknown routes count too, so that their answers fail to verify instead of passing unnoticed."""
    return request.method == "POST" and not _ROUTE_WITHOUT_ANSWER.search(request.url.path)


def api_of(request: Any) -> str | None:
    """Return the API of a request that generates text."""
    route = GENERATION_ROUTE.search(request.url.path)
    return _APIS[route[1]] if route and request.method == "POST" else None


def base_url_of(url: str) -> str:
    """Return a request's URL without its route."""
    return _ANY_ROUTE.sub("", url)


def api_key_of(request: Any) -> str:
    """Return the key in the header of OpenAI's clients, or else in that of Anthropic's."""
    return str(request.headers.get("authorization", "").partition(" ")[2] or request.headers.get("x-api-key", ""))
