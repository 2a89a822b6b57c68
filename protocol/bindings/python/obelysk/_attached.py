"""Sends a recorder's downloads through the httpx client that made the recorded request, with its TLS settings and headers."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import copy
import importlib
import threading
from collections.abc import Callable
from typing import Any

from ._reply import Reply

_BODY_HEADERS = ("content-encoding", "content-length", "content-type", "expect", "idempotency-key", "transfer-encoding")
_UNREPEATED_HEADERS = (*_BODY_HEADERS, "accept", "accept-encoding")
_KEY_HEADERS = ("authorization", "x-api-key")
_SEND_OPTIONS = {"stream": True, "follow_redirects": False}
"""A server must not direct its client's requests, and so its credentials, elsewhere."""


class AttachedClient:
    """A client with one of its requests, whose credentials the downloads repeat."""

    def __init__(self, client: Any, request: Any) -> None:
        """Note the event loop in which the request runs, if there is one."""
        self._client = client
        self._request = request
        self._httpx = importlib.import_module(type(request).__module__.partition(".")[0])
        self._is_async = hasattr(client, "aclose")
        self._loop = _running_loop()

    def has_origin_of(self, url: object) -> bool:
        """Return whether the request went to this URL's origin. No other may get its headers or the client's certificate."""
        own, other = self._request.url, self._httpx.URL(url)
        return (own.scheme, own.raw_host, own.port) == (other.scheme, other.raw_host, other.port)

    def headers(self, *, with_key: bool) -> dict[str, str]:
        """Return the request's headers that a download repeats, with their names in lower case."""
        dropped = _UNREPEATED_HEADERS if with_key else _UNREPEATED_HEADERS + _KEY_HEADERS
        headers = {name: value for name, value in self._request.headers.items() if name not in dropped}
        # Servers that know only OpenAI's header get the key of Anthropic's in it.
        return ({"authorization": f"Bearer {headers['x-api-key']}"} if "x-api-key" in headers else {}) | headers

    def with_query(self, url: str) -> str:
        """Add the request's query, because it may have credentials."""
        query = self._request.url.query.decode()
        return f"{url}{'&' if '?' in url else '?'}{query}" if query else url

    def fetch(self, method: str, url: str, headers: dict[str, str], max_bytes: int, timeout_s: float) -> Reply | None:
        """Return the response, or None if the client can neither send at present nor be copied. Raises OSError."""
        extensions = {name: value for name, value in self._request.extensions.items() if name != "target"}
        extensions["timeout"] = dict.fromkeys(("connect", "read", "write", "pool"), timeout_s)
        encoded = self._httpx.Headers(headers, encoding=self._request.headers.encoding)
        download = _Download(self._httpx.Request(method, url, headers=encoded, extensions=extensions), max_bytes)
        if not (reply := self._start(download)):
            return None
        try:
            # The timeouts of httpx start again with every byte, so only this wait bounds the whole download.
            return reply.result(timeout_s)
        except (concurrent.futures.TimeoutError, self._httpx.TimeoutException) as error:
            raise TimeoutError("timed out") from error
        except self._httpx.ConnectError as error:
            raise ConnectionRefusedError(str(error) or "no connection") from error
        except (self._httpx.NetworkError, self._httpx.RemoteProtocolError) as error:
            raise ConnectionError(str(error) or "the connection was lost") from error
        except self._httpx.HTTPStatusError as error:
            # A hook of the client raises for an error's status. The error's message has the query.
            return _reply_to(error.response, max_bytes)
        except Exception as error:
            # A client's own hooks and transports can raise anything, and their messages may have the query.
            raise OSError(f"the HTTP client raised {type(error).__name__}") from error
        finally:
            download.is_abandoned = True
            reply.cancel()

    def _start(self, download: "_Download") -> "concurrent.futures.Future[Reply] | None":
        client, loop = self._client, self._loop
        if not self._is_async and not client.is_closed:
            return _in_thread(lambda: download.run(client))
        # An asynchronous client's connections belong to its event loop, which may have ended, or may be waiting for this thread.
        if copied := self._copy_client(download.request.url):
            return _in_thread(
                lambda: asyncio.run(download.run_once_async(copied)) if self._is_async else download.run_once(copied)
            )
        if not client.is_closed and loop and loop.is_running() and loop is not _running_loop():
            return asyncio.run_coroutine_threadsafe(download.run_async(client), loop)
        return None

    def _copy_client(self, url: Any) -> Any:
        """Return a client with the same settings and no connections, or None if its transport is not that of httpx."""
        # httpx has no public way to read a client's TLS settings or proxy.
        try:
            transport = copy.copy(self._client._transport_for_url(url))
            transport._pool = pool = copy.copy(transport._pool)
        except (AttributeError, TypeError):
            return None
        is_plain = type(transport) in (self._httpx.HTTPTransport, self._httpx.AsyncHTTPTransport)
        if not is_plain or not {"_connections", "_requests"} <= vars(pool).keys():
            return None
        pool._connections, pool._requests = [], []
        client_class = self._httpx.AsyncClient if self._is_async else self._httpx.Client
        return client_class(transport=transport, auth=self._client.auth, event_hooks=self._client.event_hooks, trust_env=False)


class _Download:
    """One request, which stops reading at its limit or once nobody waits for it."""

    def __init__(self, request: Any, max_bytes: int) -> None:
        self.request = request
        self.is_abandoned = False
        self._max_bytes = max_bytes

    def run(self, client: Any) -> Reply:
        with contextlib.closing(client.send(self.request, **_SEND_OPTIONS)) as response:
            reply = _reply_to(response, self._max_bytes)
            if not response.is_stream_consumed and not reply.is_too_large:
                for chunk in response.iter_raw():
                    reply.add(chunk)
                    if reply.is_too_large or self.is_abandoned:
                        break
            return reply

    async def run_async(self, client: Any) -> Reply:
        async with contextlib.aclosing(await client.send(self.request, **_SEND_OPTIONS)) as response:
            reply = _reply_to(response, self._max_bytes)
            if not response.is_stream_consumed and not reply.is_too_large:
                async with contextlib.aclosing(response.aiter_raw()) as chunks:
                    async for chunk in chunks:
                        reply.add(chunk)
                        if reply.is_too_large or self.is_abandoned:
                            break
            return reply

    def run_once(self, client: Any) -> Reply:
        with client:
            return self.run(client)

    async def run_once_async(self, client: Any) -> Reply:
        async with client:
            return await self.run_async(client)


def _reply_to(response: Any, max_bytes: int) -> Reply:
    reply = Reply(response.status_code, response.reason_phrase, response.headers.get_list, max_bytes)
    if response.is_stream_consumed:
        # A hook, or a transport with a cache, has read and decompressed the body.
        reply.is_gzip = False
        reply.add(response.content)
    return reply


def _in_thread(work: Callable[[], Reply]) -> "concurrent.futures.Future[Reply]":
    """Unlike an executor's thread, this one does not keep the program from ending while a server stalls."""
    future: concurrent.futures.Future[Reply] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=contextvars.copy_context().run, args=(run,), daemon=True).start()
    return future


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
