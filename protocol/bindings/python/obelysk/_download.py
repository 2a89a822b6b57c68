"""Downloads from an untrusted server, within limits on each request's size and total time."""

import copy
import http.client
import io
import os
import socket
import threading
import time
import urllib.parse
import urllib.request
from typing import Any

from ._attached import AttachedClient
from ._client import RequestFailed
from ._content_type import names_other_charset
from ._reply import Reply

_BLOCK_BYTES = 64 << 10
_MAX_MESSAGE_CHARACTERS = 200
_RETRY_DELAY_S = 1
_AWAY_STATUSES = (502, 503, 504)
"""A server, or the gateway in front of it, responds with one of these while it restarts."""


class _DeadlineReader(io.RawIOBase):
    """Reads a socket until a deadline. A socket's own timeout would start again with every byte."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self._connection = connection
        self._file = connection.makefile("rb", buffering=0)
        self._deadline = deadline

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        self._connection.settimeout(_time_left(self._deadline))
        return self._file.readinto(buffer)

    def close(self) -> None:
        self._file.close()
        super().close()


class _DeadlineHandler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Opens connections whose responses, including their headers, must arrive before a deadline."""

    def __init__(self, deadline: float) -> None:
        super().__init__()
        self._deadline = deadline

    def do_open(self, http_class: Any, req: urllib.request.Request, **options: Any) -> http.client.HTTPResponse:
        def connect(*arguments: Any, **options: Any) -> Any:
            connection = http_class(*arguments, **options)
            connection.response_class = self._response
            return connection

        return super().do_open(connect, req, **options)

    def _response(self, connection: socket.socket, *arguments: Any, **options: Any) -> Any:
        response: Any = http.client.HTTPResponse(connection, *arguments, **options)
        response.fp.close()
        response.fp = io.BufferedReader(_DeadlineReader(connection, self._deadline))
        return response


class ProofPending(Exception):
    """A proof is not ready, and the downloader must not wait for it."""


class DefaultTimeout(int):
    """The seconds that a server may go without progress. Any other number limits the whole time."""


class Deadline:
    """The time, by `time.monotonic`, until which the downloads for one response may take."""

    def __init__(self, timeout: float) -> None:
        """Start the time."""
        self._timeout = timeout
        self._progress: dict[str, int] = {}
        self.time = time.monotonic() + timeout

    def follow(self, file: dict[str, Any]) -> None:
        """Start a default timeout again, unless this download repeats one with the same progress."""
        if isinstance(self._timeout, DefaultTimeout) and file["progress"] != self._progress.get(file["name"]):
            self._progress[file["name"]] = file["progress"]
            self.time = time.monotonic() + self._timeout

    def explain(self, error: RequestFailed) -> None:
        """Name the option in the message of an error that this deadline has caused."""
        if time.monotonic() < self.time:
            return
        if isinstance(self._timeout, DefaultTimeout):
            error.args = (f"{error}: the server made no progress in {self._timeout} s; set `timeout` to wait longer",)
        else:
            error.args = (f"{error}: `timeout` allows {self._timeout} s; leave it out to wait while the server makes progress",)


class Downloader:
    """Makes the requests that the verifier asks for. It retains a model's files and the latest proof, which answers share."""

    def __init__(self, server: object, api_key: str | None) -> None:
        """Take a client of OpenAI or Anthropic, a base URL, or None for OpenAI's environment variables."""
        self._server = server
        self._api_key = api_key
        self._files: dict[str, bytearray] = {}
        self._was_reached = threading.Event()
        self._may_wait = True
        self._attached: AttachedClient | None = None

    def through(self, attached: AttachedClient | None, may_wait: bool) -> "Downloader":
        """Return a downloader with the same files, which uses a recorder's client for the origin of that client's request."""
        other = copy.copy(self)
        other._attached, other._may_wait = attached, may_wait
        return other

    def get(self, file: dict[str, Any], deadline: float) -> bytearray:
        """Return the body for one of the verifier's `downloads`. `deadline` is a value of `time.monotonic`."""
        name = file["name"]
        if (retained := self._files.get(name)) is not None:
            return retained
        body = self._download_patiently(file, deadline)
        # A proof is named by its digest, whereas its state changes.
        if name.endswith(".obk"):
            for other in [other for other in self._files.copy() if other.endswith(".obk")]:
                self._files.pop(other, None)
        if name.endswith(".obk") or file["path"].startswith("models/"):
            self._files[name] = body
        return body

    def _download_patiently(self, file: dict[str, Any], deadline: float) -> bytearray:
        """Repeat a download while the server restarts, because it proves its logged answers once it is back."""
        delay_s = file["delay_s"]
        while True:
            if delay_s and not self._may_wait:
                raise ProofPending
            base_url, key = self._address()
            time.sleep(delay_s)
            until = min(deadline, time.monotonic() + file["timeout_s"])
            try:
                body = self._download(file["method"], f"{base_url}/{file['path']}", key, file["max_bytes"], until)
            except RequestFailed as error:
                if not self._is_server_away(error) or time.monotonic() + _RETRY_DELAY_S >= deadline:
                    raise
                self._was_reached.set()
                delay_s = _RETRY_DELAY_S
            else:
                self._was_reached.set()
                return body

    def _download(self, method: str, url: str, key: str | None, max_bytes: int, deadline: float) -> bytearray:
        """Return the body of a response, or raise RequestFailed."""
        # The server refuses a POST without a content type.
        headers = {"content-type": "application/json", "accept-encoding": "gzip"}
        headers |= {"authorization": f"Bearer {key}"} if key else {}
        try:
            target, reply = url, None
            if (attached := self._attached) and attached.has_origin_of(url):
                headers = attached.headers(with_key=not key) | headers
                target = attached.with_query(url)
                reply = attached.fetch(method, target, headers, max_bytes, _time_left(deadline))
            reply = reply or _fetch(method, target, headers, max_bytes, deadline)
            if reply.status != 200:
                raise RequestFailed(f"{url}: {reply.status} {_printable(reply.explanation())}", reply.status)
            if names_other_charset(reply.content_types):
                raise RequestFailed(f"{url}: its Content-Type names another charset than UTF-8", reply.status)
            return reply.body()
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise RequestFailed(f"{url}: {_printable(str(error))}") from error

    def _is_server_away(self, error: RequestFailed) -> bool:
        cause = getattr(error.__cause__, "reason", error.__cause__)
        # Until a connection has been made, a refused one more likely means a wrong address than a restart.
        if isinstance(cause, ConnectionRefusedError):
            return self._was_reached.is_set()
        return error.status in _AWAY_STATUSES or isinstance(cause, ConnectionError | http.client.IncompleteRead)

    def _address(self) -> tuple[str, str | None]:
        """Return the base URL and the API key. The environment's key goes only to the environment's server."""
        if self._server is None:
            url, key = os.environ.get("OPENAI_BASE_URL", ""), os.environ.get("OPENAI_API_KEY")
        else:
            url, key = str(getattr(self._server, "base_url", self._server)), getattr(self._server, "api_key", None)
            # The base URL of Anthropic's client ends before the version.
            if hasattr(self._server, "auth_token"):
                url, key = f"{url.rstrip('/')}/v1", self._server.auth_token or key
        if urllib.parse.urlsplit(url).scheme not in ("http", "https"):
            raise ValueError("files must be downloaded: give your OpenAI client or its base URL as server")
        return url.rstrip("/"), self._api_key or key


def _fetch(method: str, url: str, headers: dict[str, str], max_bytes: int, deadline: float) -> Reply:
    """Make a request with the standard library."""
    # This opener follows no redirect: a server must not direct its client's requests elsewhere.
    opener = urllib.request.OpenerDirector()
    opener.add_handler(urllib.request.ProxyHandler())
    opener.add_handler(_DeadlineHandler(deadline))
    with opener.open(urllib.request.Request(url, method=method, headers=headers), timeout=_time_left(deadline)) as response:
        reply = Reply(response.status, response.reason, lambda name: response.headers.get_all(name, []), max_bytes)
        # Unlike `read`, `readinto` stays within its buffer even if a chunk announces a negative size.
        block = memoryview(bytearray(_BLOCK_BYTES))
        while not reply.is_too_large and (count := response.readinto(block)):
            reply.add(block[:count])
        if response.length and not reply.is_too_large:
            raise http.client.IncompleteRead(b"", response.length)
        return reply


def _printable(text: str) -> str:
    return repr(text[:_MAX_MESSAGE_CHARACTERS])[1:-1]


def _time_left(deadline: float) -> float:
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return seconds
