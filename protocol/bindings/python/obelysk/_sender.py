"""Sends the requests of a recorded httpx client with a level, a salt, a seed and the wish for continued proofs."""

import contextlib
import importlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from ._additions import (
    Fields,
    continuation_fields,
    find_offer,
    level_fields,
    needs_seed,
    read_object,
    salt_fields,
    sample_fields,
    seed_fields,
    with_fields,
)
from ._content_type import names_other_charset
from ._routes import GENERATION_ROUTE, api_key_of, api_of

_BODY_HEADERS = ("content-length", "transfer-encoding")
_LISTING_TIMEOUT_S = 10
"""A request waits for the list of models, which a server has at hand."""
_MAX_LISTING_BYTES = 4 << 20
"""Enough for thousands of models."""
_MAX_LISTING_ATTEMPTS = 3
"""A server that is starting is asked again, but one that never responds must not delay every request."""
_TRANSIENT = (408, 429)


@dataclass
class _Listing:
    """The response of one server to `GET /models`, for one API key."""

    fields: Fields = field(default_factory=dict)
    attempts_left: int = _MAX_LISTING_ATTEMPTS

    def store(self, response: Any, body: bytearray) -> None:
        status = response.status_code
        if status == 200 and not names_other_charset(response.headers.get_list("content-type")):
            self.fields = read_object(bytes(body))
        if status < 500 and status not in _TRANSIENT:
            self.attempts_left = 0


class Sender:
    """Replaces a client's `send`. Unlike an event hook, it comes before the client signs a body, and sees failures."""

    def __init__(self, salt: str, *, has_sample: bool) -> None:
        """All clients of a recorder share its salt, and what it learns about servers."""
        self._salt = salt
        self._has_sample = has_sample
        self._listings: dict[tuple[str, str], _Listing] = {}
        self._unanswered_seeds: dict[tuple[str, bytes], list[Fields]] = {}

    def wrap(self, send: Callable[..., Any]) -> Callable[..., Any]:
        """Return the `send` of a synchronous client."""
        asking = threading.Lock()

        def send_with_additions(request: Any, **options: Any) -> Any:
            fields = read_object(request.read()) if api_of(request) else {}
            if not isinstance(fields.get("model"), str):
                return send(request, **options)
            # Requests that start together share one answer.
            with asking:
                listing = self._listing(request)
                if listing.attempts_left:
                    listing.attempts_left -= 1
                    _read_listing(listing, send, request, options)
            with self._attempt(request, fields, listing) as attempt:
                attempt.response = send(attempt.request, **options)
                return attempt.response

        return send_with_additions

    def wrap_async(self, send: Callable[..., Any]) -> Callable[..., Any]:
        """Return the `send` of an asynchronous client."""
        # httpx depends on anyio, whose locks work in every kind of event loop.
        asking = importlib.import_module("anyio").Lock()

        async def send_with_additions(request: Any, **options: Any) -> Any:
            fields = read_object(await request.aread()) if api_of(request) else {}
            if not isinstance(fields.get("model"), str):
                return await send(request, **options)
            async with asking:
                listing = self._listing(request)
                if listing.attempts_left:
                    listing.attempts_left -= 1
                    await _read_listing_async(listing, send, request, options)
            with self._attempt(request, fields, listing) as attempt:
                attempt.response = await send(attempt.request, **options)
                return attempt.response

        return send_with_additions

    def _listing(self, request: Any) -> _Listing:
        return self._listings.setdefault((str(_listing_url(request)), api_key_of(request)), _Listing())

    @contextlib.contextmanager
    def _attempt(self, request: Any, fields: Fields, listing: _Listing) -> Iterator["_Attempt"]:
        """Yield the request to send. A retry gets the same seed, or a server could fail until it likes its answer."""
        offer = find_offer(listing.fields, fields["model"])
        level = level_fields(fields, offer)
        seed: Fields = {}
        unanswered: list[Fields] = []
        if needs_seed(fields | level, offer):
            unanswered = self._unanswered_seeds.setdefault((str(request.url), request.content), [])
            try:
                seed = unanswered.pop()
            except IndexError:
                seed = seed_fields(offer)
        proofs = continuation_fields(fields, offer) | (sample_fields(fields, offer) if self._has_sample else {})
        if additions := level | proofs | salt_fields(fields, offer, self._salt) | seed:
            request = _with_body(request, with_fields(request.content, additions))
        attempt = _Attempt(request)
        try:
            yield attempt
        finally:
            if attempt.response is None or attempt.response.status_code >= 400:
                unanswered.append(seed)


@dataclass
class _Attempt:
    request: Any
    response: Any = None


def _headers_without(request: Any, names: tuple[str, ...]) -> list[tuple[bytes, bytes]]:
    return [(name, value) for name, value in request.headers.raw if name.decode("latin-1").lower() not in names]


def _with_body(request: Any, body: bytes) -> Any:
    """Return a copy, whose constructor states the new length."""
    headers = _headers_without(request, _BODY_HEADERS)
    return type(request)(request.method, request.url, headers=headers, content=body, extensions=dict(request.extensions))


def _listing_url(request: Any) -> Any:
    """The query stays, because it may have credentials."""
    path, mark, query = request.url.raw_path.decode().partition("?")
    return request.url.copy_with(raw_path=(GENERATION_ROUTE.sub("/models", path) + mark + query).encode())


def _send_for_listing(send: Callable[..., Any], request: Any, options: dict[str, Any]) -> Any:
    """Ask with a request's credentials, which no redirect may take elsewhere."""
    headers = _headers_without(request, (*_BODY_HEADERS, "content-type", "idempotency-key"))
    timeout = dict.fromkeys(("connect", "read", "write", "pool"), _LISTING_TIMEOUT_S)
    question = type(request)("GET", _listing_url(request), headers=headers, extensions={**request.extensions, "timeout": timeout})
    return send(question, **options | {"stream": True, "follow_redirects": False})


# A client's own hooks and transports can raise anything. If the server is unreachable, the request itself will say so.
def _read_listing(listing: _Listing, send: Callable[..., Any], request: Any, options: dict[str, Any]) -> None:
    with contextlib.suppress(Exception), contextlib.closing(_send_for_listing(send, request, options)) as response:
        body = bytearray()
        for chunk in response.iter_bytes():
            body += chunk
            if len(body) > _MAX_LISTING_BYTES:
                break
        listing.store(response, body)


async def _read_listing_async(listing: _Listing, send: Callable[..., Any], request: Any, options: dict[str, Any]) -> None:
    with contextlib.suppress(Exception):
        async with contextlib.aclosing(await _send_for_listing(send, request, options)) as response:
            body = bytearray()
            async for chunk in response.aiter_bytes():
                body += chunk
                if len(body) > _MAX_LISTING_BYTES:
                    break
            listing.store(response, body)
