"""Tests that a recorder downloads through its client, against a stored response's files behind a gateway or a faulty server.

Usage: downloads_suite.py   (with protocol/bindings/tests on PYTHONPATH; the gateway's certificate needs openssl)
"""

import asyncio
import json
import shutil
import ssl
import subprocess
import tempfile
import threading
import unittest
from collections.abc import Callable
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import bad_server
import httpx
import httpx2
import obelysk

REQUEST, RESPONSE = ((bad_server.GOLDEN / name).read_bytes() for name in ("request.json", "response.json"))
MODEL_ID = obelysk.model_id((bad_server.GOLDEN / "registered.obr").read_bytes())
CREDENTIALS: dict[str, Any] = {
    "headers": {"x-gateway": "secret", "x-title": "Café".encode()},
    "params": {"code": "secret"},
    "auth": ("user", "secret"),
}


class Files(bad_server.Handler):
    """Gives the stored response to every request, and notes the credentials of each download."""

    seen: ClassVar[list[tuple[int, tuple[str | None, str | None, bool]]]] = []
    redirect: ClassVar[str] = ""
    """The target of a request to count tokens."""

    def do_GET(self) -> None:
        """Sends a file."""
        credentials = (self.headers["authorization"], self.headers["x-gateway"], "code=secret" in self.path)
        self.seen.append((self.connection.getsockname()[1], credentials))
        super().do_GET()

    def do_POST(self) -> None:
        """Sends the answer, and keeps the connection open, so that it stays in the client's pool."""
        self.rfile.read(int(self.headers["content-length"]))
        status = f"307 Moved\r\nLocation: {self.redirect}" if "count_tokens" in self.path else "200 OK"
        head = f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {len(RESPONSE)}\r\n\r\n"
        self.wfile.write(head.encode() + RESPONSE)
        self.close_connection = False


def listen(tls: ssl.SSLContext | None = None) -> str:
    """Starts a server, and returns its origin."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Files)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"


def new_recorder(**options: Any) -> obelysk.Recorder:
    """Returns a recorder that accepts the stored response, whose date is long past."""
    Files.seen = []
    return obelysk.Recorder(MODEL_ID, strict=False, add_fields=False, **options)


def ask(client: Any, base_url: str, route: str = "chat/completions") -> Any:
    """Sends the stored request."""
    return client.post(f"{base_url}/{route}", content=REQUEST)


class Wrapped(httpx.AsyncBaseTransport):
    """A transport whose settings a recorder cannot read."""

    def __init__(self, **settings: Any) -> None:
        """Takes the settings of the transport of httpx."""
        self.inner = httpx.AsyncHTTPTransport(**settings)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Passes the request on."""
        return await self.inner.handle_async_request(request)


class StoredTime(unittest.TestCase):
    """Sets the recorder's clock to the time of the stored response."""

    def setUp(self) -> None:
        """The verifier compares that time with the request's."""
        self.enterContext(mock.patch("obelysk._recorder.time", mock.Mock(time=lambda: json.loads(RESPONSE)["created"])))


@unittest.skipUnless(shutil.which("openssl"), "SKIPPED: needs openssl")
class Gateway(StoredTime):
    """A server with a private certificate authority, which requires a client's certificate."""

    url: ClassVar[str]
    tls: ClassVar[ssl.SSLContext]

    @classmethod
    def setUpClass(cls) -> None:
        """One certificate is the authority, the server's and the client's."""
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        certificate, key = folder / "certificate.pem", folder / "key.pem"
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1"
        subprocess.run([*command.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
        server, cls.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context in (server, cls.tls):
            context.load_cert_chain(certificate, key)
            context.load_verify_locations(certificate)
            context.verify_mode = ssl.CERT_REQUIRED
        cls.url = f"{listen(server)}/none/none"

    def assert_verified(self, recorder: obelysk.Recorder) -> None:
        """Every download has had the client's credentials."""
        self.assertEqual(recorder.verify()[0].choices[0].message.tool_calls[0].name, "pay")
        self.assertEqual({credentials for _, credentials in Files.seen}, {("Basic dXNlcjpzZWNyZXQ=", "secret", True)})

    def test_a_synchronous_client_that_is_open_or_closed(self) -> None:
        """With `verify_each`, the downloads come while the answer's request is still in progress."""
        for library, is_closed, verify_each in ((httpx, False, True), (httpx, True, False), (httpx2, True, False)):
            recorder = new_recorder(verify_each=verify_each)
            with recorder.attach(library.Client(verify=self.tls, **CREDENTIALS)) as client:
                ask(client, self.url)
                if not is_closed:
                    self.assert_verified(recorder)
            self.assert_verified(recorder)

    def test_an_asynchronous_client_in_every_state_of_its_loop(self) -> None:
        """The loop is free, blocked by `verify`, paused or closed. The client's own connections stay usable."""
        for library in (httpx, httpx2):
            for state in ("each", "free", "blocked", "paused", "closed"):
                with self.subTest(library=library.__name__, state=state):
                    self.check_asynchronous(library, state)

    def check_asynchronous(self, library: Any, state: str) -> None:
        """Verifies one answer while the client's loop is in this state."""
        recorder = new_recorder(verify_each=state == "each")
        client = recorder.attach(library.AsyncClient(verify=self.tls, **CREDENTIALS))

        async def run() -> None:
            await ask(client, self.url)
            if state == "free":
                await asyncio.to_thread(recorder.verify)
            elif state == "blocked":
                recorder.verify()

        with asyncio.Runner() as runner:
            runner.run(run())
            if state == "paused":
                recorder.verify()
            runner.run(ask(client, self.url)).raise_for_status()
            runner.run(client.aclose())
        self.assert_verified(recorder)

    def test_another_transport_downloads_in_its_own_loop(self) -> None:
        """Once that loop has ended, only the headers are left."""
        recorder = new_recorder()

        async def run(url: str, then: Callable[[], object]) -> None:
            await ask(recorder.attach(httpx.AsyncClient(transport=Wrapped(verify=self.tls), **CREDENTIALS)), url)
            await asyncio.to_thread(then)

        asyncio.run(run(self.url, lambda: self.assert_verified(recorder)))
        recorder = new_recorder()
        asyncio.run(run(f"{listen()}/none/none", list))
        self.assert_verified(recorder)


class Origins(StoredTime):
    """Credentials go only to the origin for which they were meant."""

    def test_another_server_gets_only_its_own_key(self) -> None:
        """On the request's origin, an `api_key` replaces only the key."""
        own, other = listen(), listen()
        cases = [
            ({"server": f"{other}/none/none"}, (None, None, False)),
            ({"server": f"{other}/none/none", "api_key": "other"}, ("Bearer other", None, False)),
            ({"server": f"{own}/none/other", "api_key": "other"}, ("Bearer other", "secret", True)),
        ]
        for options, expected in cases:
            recorder = new_recorder(**options)
            headers = {"authorization": "Bearer secret", "x-gateway": "secret"}
            ask(recorder.attach(httpx.Client(headers=headers, params={"code": "secret"})), f"{own}/none/none")
            recorder.verify()
            self.assertEqual(set(Files.seen), {(httpx.URL(options["server"]).port, expected)})

    def test_the_target_of_a_redirect_gets_none(self) -> None:
        """The redirected request is not one that the recorder verifies, so it sees only the answer of the other origin."""
        Files.redirect = f"{listen()}/none/none/chat/completions"
        recorder = new_recorder()
        ask(recorder.attach(httpx.Client(follow_redirects=True, **CREDENTIALS)), listen(), "messages/count_tokens")
        recorder.verify()
        self.assertEqual({credentials for _, credentials in Files.seen}, {(None, None, False)})


class Faults(StoredTime):
    """Downloads through a client have the limits of all others."""

    def test_every_fault_of_a_server(self) -> None:
        """The clients would follow redirects by themselves. No message has the query."""
        origin = listen()
        for is_async in (False, True):

            def verify(path: str, timeout: int = 60, is_async: bool = is_async) -> None:
                recorder = new_recorder(timeout=timeout, max_bytes=8 << 20)
                client = (httpx2.AsyncClient if is_async else httpx.Client)(follow_redirects=True, **CREDENTIALS)
                sent = ask(recorder.attach(client), f"{origin}/{path}")
                if is_async:
                    asyncio.run(sent)
                recorder.verify()

            verify("gzip/tokenizer.json")
            verify("restart/proof.obk")
            for path, message in bad_server.MESSAGES.items():
                with self.subTest(path, is_async=is_async):
                    with self.assertRaisesRegex((obelysk.RequestFailed, obelysk.NotProved), message) as failure:
                        verify(path, 1 if message in ("timed out", "503") else 60)
                    self.assertNotIn("secret", str(failure.exception))

    def test_hooks_that_read_or_raise(self) -> None:
        """A hook may have decompressed the body, or may turn a status into an error."""
        origin = listen()
        for path in ("gzip/tokenizer.json", "restart/proof.obk"):
            recorder = new_recorder()
            hooks = {"response": [httpx.Response.raise_for_status, httpx.Response.read]}
            ask(recorder.attach(httpx.Client(event_hooks=hooks)), f"{origin}/{path}")
            self.assertEqual(len(recorder.verify()), 1)


if __name__ == "__main__":
    unittest.main(warnings="ignore")
