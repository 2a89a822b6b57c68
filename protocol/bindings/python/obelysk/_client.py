"""Downloads proofs from an `obelysk serve` server, using only the standard library."""

import http.client
import json
import re
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterable, Mapping

from ._content_type import names_other_charset

_POLL_S = 60
"""How long the server may hold a long-poll request for an unfinished proof."""
_SOCKET_TIMEOUT_S = 90
"""Socket timeout: a connection that is silent for this long counts as lost."""
_RETRY_DELAYS_S = (1, 2, 4, 8, 16)
"""Delays between retries while the server is busy or unreachable."""
_MIN_POLL_INTERVAL_S = 1
"""Minimum time between polls, in case the server responds without waiting."""
_MAX_BYTES = 1 << 30
"""Maximum response size, far above the size of any proof."""
_RESPONSE_PROOF = "scope=conversation&grammar=2"
"""The query for a proof that needs no other. It may be a stored proof of a conversation, which only `verify_response` checks."""
_TRANSIENT = {408, 429, 500, 502, 503, 504}


class RequestFailed(Exception):
    """The server rejected a request, was unreachable or sent a wrong file. `status` is the HTTP status, or None."""

    def __init__(self, text: str, status: int | None = None) -> None:
        """Store the message and the HTTP status."""
        super().__init__(text)
        self.status = status


class NotProved(Exception):
    """The answer will not get a proof. `state` is `failed`, `not_asked` or `expired`."""

    def __init__(self, state: str, reason: str | None) -> None:
        """Store the proof's final state."""
        super().__init__(f"{state}: {reason}" if reason else state)
        self.state = state


class Client:
    """Downloads proofs from a server, such as `Client("http://127.0.0.1:8000/v1")`."""

    def __init__(self, base_url: str, key: str | None = None) -> None:
        """Take the same base URL and API key as OpenAI's client. No request is sent yet."""
        if urllib.parse.urlsplit(base_url).scheme not in ("http", "https"):
            raise ValueError(f"{base_url!r} does not begin with http:// or https://")
        self._base = base_url.rstrip("/")
        self._key = key

    def wait(self, response: object, timeout: float | None = None, *, for_response: bool = False) -> bytes:
        """Wait for the proof of an answer and return its bytes, unverified: pass them to `obelysk.verify`.

        `response` is what OpenAI's client returned, as an object or a dict, or the id of a proof. `timeout` is in seconds; None
        waits until proving ends, however long. Raises NotProved, RequestFailed and TimeoutError; ValueError for an answer that
        has no proof, or several. With `for_response`, the proof is for the `proofs` of `verify_response` instead: it may be
        the stored proof of a whole conversation.
        """
        ids = proof_ids(response)
        match ids:
            case [proof]:
                return self._wait(proof, timeout, for_response)
            case []:
                raise ValueError("the answer names no proof")
            case _:
                raise ValueError(f"the answer has {len(ids)} proofs, {', '.join(ids)}: wait for each, or use wait_all")

    def wait_all(self, response: object, timeout: float | None = None, *, for_response: bool = False) -> list[bytes]:
        """Like `wait`, but return all proofs of an answer in order. `timeout` applies to each proof."""
        return [self._wait(proof, timeout, for_response) for proof in proof_ids(response)]

    def _wait(self, proof: str, timeout: float | None, for_response: bool) -> bytes:
        poll_query, file_query = (f"&{_RESPONSE_PROOF}", f"?{_RESPONSE_PROOF}") if for_response else ("", "")
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            left = _POLL_S if deadline is None else deadline - time.monotonic()
            poll_started = time.monotonic()
            state = json.loads(self._get(f"/proofs/{proof}?wait={max(0, min(_POLL_S, int(left)))}{poll_query}", deadline))
            match state.get("state"):
                case "proved":
                    return self._get(f"/proofs/{proof}/proof.obk{file_query}", deadline)
                case "answering" | "queued" | "proving":
                    pause = poll_started + _MIN_POLL_INTERVAL_S - time.monotonic()
                    _pause(max(0, pause), deadline, f"the proof {proof} is still {state['state']}")
                case other:
                    raise NotProved(str(other), state.get("reason"))

    def _get(self, path: str, deadline: float | None) -> bytes:
        """Return the body of a GET request, retrying while the server is busy or unreachable."""
        for pause in _RETRY_DELAYS_S:
            try:
                return self._get_once(path)
            except RequestFailed as failed:
                if failed.status is not None and failed.status not in _TRANSIENT:
                    raise
                _pause(pause, deadline, str(failed))
        return self._get_once(path)

    def _get_once(self, path: str) -> bytes:
        request = urllib.request.Request(self._base + path)
        if self._key is not None:
            # An unredirected header keeps the API key from leaking to a redirect target.
            request.add_unredirected_header("Authorization", f"Bearer {self._key}")
        try:
            with urllib.request.urlopen(request, timeout=_SOCKET_TIMEOUT_S) as response:
                _check_charset(path, response)
                body: bytes = response.read(_MAX_BYTES + 1)
        except urllib.error.HTTPError as error:
            with error:
                raise RequestFailed(f"{error.code} {_error_message(error)}", error.code) from error
        except (OSError, http.client.HTTPException) as error:
            raise RequestFailed(f"cannot reach {self._base}: {error}") from error
        if len(body) > _MAX_BYTES:
            raise RequestFailed(f"{path} is larger than the limit of {_MAX_BYTES} bytes", 200)
        return body


def _check_charset(url: str, response: http.client.HTTPResponse) -> None:
    """Raise RequestFailed if a download names another charset than UTF-8."""
    if names_other_charset(response.headers.get_all("content-type", [])):
        raise RequestFailed(f"{url}: its Content-Type names another charset than UTF-8", response.status)


def proof_ids(response: object) -> list[str]:
    """Return the proof ids of a response. A string is taken as a proof id."""
    if isinstance(response, str):
        ids = [response]
    else:
        proofs = _field(_field(response, "obelysk"), "proofs")
        ids = [str(_field(proof, "id")) for proof in proofs] if isinstance(proofs, Iterable) else []
    for proof in ids:
        if not re.fullmatch(r"[A-Za-z0-9_-]+", proof):
            raise ValueError(f"{proof!r} is not a valid proof id")
    return ids


def _field(value: object, name: str) -> object:
    """Return an attribute or a dict entry, because API clients represent responses in either way."""
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _error_message(error: urllib.error.HTTPError) -> str:
    """Return the message of an OpenAI-style error body, or else the HTTP reason phrase."""
    try:
        return str(json.loads(error.read(1 << 16))["error"]["message"])
    except (ValueError, KeyError, TypeError, OSError, http.client.HTTPException):
        return error.reason


def _pause(seconds: float, deadline: float | None, why: str) -> None:
    if deadline is not None and time.monotonic() + seconds >= deadline:
        raise TimeoutError(why)
    time.sleep(seconds)
