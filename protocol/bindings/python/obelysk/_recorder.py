"""Records the HTTP exchanges of an httpx client, such as that of an agent framework, and verifies them all."""

import functools
import importlib
import inspect
import json
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, TypeVar

from ._attached import AttachedClient
from ._checkpoints import CheckpointStore
from ._client import NotProved, RequestFailed
from ._content_type import is_answer_type
from ._download import Downloader, ProofPending
from ._history import History
from ._library import NeedsCheckpoint, Rejected
from ._response import VerifiedResponse, verify_response
from ._routes import api_of, asks_model, base_url_of
from ._sample import Sample, SampleReport
from ._sample_store import Demand, RecordedExchange, SampleStore
from ._sender import Sender
from ._verifier import checked_model_id

_Client = TypeVar("_Client")
_SENT_AT = "obelysk_sent_at"
"""The extension of an httpx request in which the recorder notes its time."""
_FIRST_URL = "obelysk_first_url"
"""The extension that has a request's URL before any redirect."""
_NOTHING_RECORDED = "no answer was recorded: give the client that attach returns to your framework"
_MAX_SHOWN_CHARACTERS = 200
_MAX_SAMPLE_HISTORY = 4096
"""A recorder with a sample can run without end, so it remembers only this many stored items and calls."""


class _Recording:
    """One exchange, whose response may still be arriving."""

    def __init__(self, client: Any, response: Any) -> None:
        self.request = response.request
        self._attached = AttachedClient(client, self.request)
        self.status: int = response.status_code
        self.content_type: str = response.headers.get("content-type", "")
        self.chunks: list[bytes] = []
        self.has_ended = False
        """Whether the client has finished reading, without an error."""
        self.verified: RecordedExchange | None = None
        self.verdict: VerifiedResponse | None = None
        self._httpx = importlib.import_module(type(self.request).__module__.partition(".")[0])
        self._encoding = ""
        if response.is_stream_consumed:
            # An earlier hook, or a transport with a cache, has read and decompressed the body.
            self.chunks.append(response.content)
            self.has_ended = True
        else:
            self._encoding = response.headers.get("content-encoding", "")
            response.stream = _recording_stream(self._httpx)(response.stream, self)

    def may_have_been_used(self) -> bool:
        """A client retries after a broken response, but may have acted on any part of a stream."""
        return self.has_ended or self.status >= 300 or (any(self.chunks) and _asks_for_stream(self.request.content))

    def exchange(self) -> RecordedExchange:
        # httpx takes `deflate` for one of two formats, depending on the first chunk. So it must get the client's chunks again.
        body = self._httpx.Response(200, headers={"content-encoding": self._encoding}, content=iter(self.chunks.copy())).read()
        url = str(self.request.url.copy_with(query=None))
        return RecordedExchange(url, self.request.extensions[_SENT_AT], self.request.content, body)

    def checked_exchange(self) -> RecordedExchange:
        """Return the exchange, or raise if the client could take another answer from it than the verifier."""
        exchange = self.exchange()
        if self.status >= 300:
            # The client takes its answer from the target, perhaps with a GET request that is not recorded.
            raise RequestFailed(f"{exchange.url} redirects, so use the final address as the base URL", self.status)
        if not is_answer_type(self.content_type, is_stream=_asks_for_stream(exchange.request)):
            shown = ascii(self.content_type[:_MAX_SHOWN_CHARACTERS])
            raise Rejected(f"the response's Content-Type is {shown}, so a client may not read it as JSON in UTF-8")
        return exchange

    def intended_client(self) -> AttachedClient | None:
        """httpx keeps a client's `auth` from the other origin to which a redirect leads, and so must the downloads."""
        return self._attached if self._attached.has_origin_of(self.request.extensions[_FIRST_URL]) else None


def _asks_for_stream(body: bytes) -> bool:
    try:
        return bool(json.loads(body).get("stream"))
    except (ValueError, AttributeError):
        return True


@functools.cache
def _recording_stream(httpx: Any) -> Any:
    """Return a stream class for `httpx` or `httpx2`, each of which requires its own base classes."""

    class RecordingStream(httpx.SyncByteStream, httpx.AsyncByteStream):  # type: ignore[misc]
        def __init__(self, stream: Any, recording: _Recording) -> None:
            self._stream = stream
            self._recording = recording
            self._is_reading = False
            """Stays true if reading raises an error."""

        def __getattr__(self, name: str) -> Any:
            return getattr(self._stream, name)

        def __iter__(self) -> Iterator[bytes]:
            self._is_reading = True
            for chunk in self._stream:
                self._recording.chunks.append(bytes(chunk))
                self._is_reading = False
                yield chunk
                self._is_reading = True
            self._is_reading = False

        async def __aiter__(self) -> AsyncIterator[bytes]:
            self._is_reading = True
            async for chunk in self._stream:
                self._recording.chunks.append(bytes(chunk))
                self._is_reading = False
                yield chunk
                self._is_reading = True
            self._is_reading = False

        def close(self) -> None:
            self._recording.has_ended = not self._is_reading
            self._stream.close()

        async def aclose(self) -> None:
            self._recording.has_ended = not self._is_reading
            await self._stream.aclose()

    return RecordingStream


class Recorder:
    """Records every answer that an HTTP client gets from one model, and verifies them all.

    >>> recorder = obelysk.Recorder(model_id)
    >>> client = openai.OpenAI(base_url=url, http_client=recorder.attach(openai.DefaultHttpxClient()))
    >>> run_agent(client)
    >>> messages = [step.choices[0].message for step in recorder.verify()]

    It retains all bodies, so use one recorder for each run of an agent. With a `sample` it does not, and serves many runs.
    """

    def __init__(
        self,
        model_id: str,
        *,
        strict: bool = True,
        add_fields: bool = True,
        verify_each: bool = False,
        sample: str | None = None,
        proof_deadline: float = 3600,
        **options: Any,
    ) -> None:
        """Take the options of `verify_response`, except `sent_at`, `raw` and `api`. Proofs come from where each request went.

        Unless `add_fields` is False, a request gets `oldest_verifier`, `continued_proofs` and a random `cache_salt` if its server
        knows them, and a random seed if it is sampled without one. `exchanges` has the requests with these fields. Checkpoints
        and the salt are kept in memory, unless `checkpoints` names a folder.

        With `verify_each`, the client gets a response only once it is verified, so an agent never acts on an unproved answer.
        Otherwise the request fails with the verifier's error, and after a rejection so do all later ones.

        With a `sample`, such as "1%", the client gets a response once its receipt is checked, and the proofs of about that share
        of the tokens are demanded in the background. Requests fail after a false answer, and while a proof is refused or still
        missing after `proof_deadline` seconds. A folder of `checkpoints` also keeps the sample for later processes.
        """
        inspect.signature(verify_response).bind(b"", b"", model_id, sent_at=0, raw=True, api="", strict=strict, **options)
        if verify_each and sample is not None:
            raise ValueError("verify_each proves every answer, so it cannot be combined with a sample")
        self._holds_answers = verify_each or sample is not None
        # Otherwise the first answer would be paid for, and then be lost.
        self._model_id = checked_model_id(model_id) if self._holds_answers else model_id
        self._server = options.pop("server", None)
        self._api_key = options.pop("api_key", None)
        checkpoints = CheckpointStore(options.pop("checkpoints", ()))
        self._history = History(options.pop("stored_items", {}), None if sample is None else _MAX_SAMPLE_HISTORY)
        self._options: dict[str, Any] = {"strict": strict, "raw": True, "checkpoints": checkpoints, **options}
        self._rejection: Rejected | None = None
        self._recordings: list[_Recording] = []
        self._downloaders: dict[object, Downloader] = {}
        self._verifying = threading.Lock()
        self._sender = Sender(checkpoints.salt(), has_sample=sample is not None) if add_fields else None
        self._latest_clients: dict[str, AttachedClient] = {}
        """The latest request to each base URL. A stored demand has no credentials, so it borrows those."""
        self._sample = None
        if sample is not None:
            store = SampleStore(checkpoints.path_of(f"sample-{model_id.lower()}.sqlite"))
            self._sample = Sample(sample, proof_deadline, store, self._prove_demand)
            if log_key := options.get("log_key"):
                self._sample.require_key(log_key, pins=False)

    def attach(self, client: _Client) -> _Client:
        """Record the exchanges of an `httpx` or `httpx2` client, synchronous or not, and return it.

        Proofs and the model's files are downloaded with this client's settings and the headers of its requests.
        """
        hooks = getattr(client, "event_hooks", None)
        if hooks is None:
            raise TypeError("attach takes an httpx client, such as openai.DefaultHttpxClient(), to pass on as http_client")
        is_async = hasattr(client, "aclose")
        hooks["request"].append(functools.partial(self._on_async_request if is_async else self._on_request, client))
        hooks["response"].append(functools.partial(self._on_async_response if is_async else self._on_response, client))
        if self._sender:
            wrap = self._sender.wrap_async if is_async else self._sender.wrap
            client.send = wrap(client.send)  # type: ignore[attr-defined]
        return client

    @property
    def exchanges(self) -> list[RecordedExchange]:
        """The exchanges so far, in the order in which their responses began. HTTP errors are left out.

        With a sample, these are the drawn ones that have no valid proof, and one that was rejected on arrival.
        """
        store = self._sample and self._sample.store
        demands = [store.demand(number) for number in store.open_demands()] if store else []
        return [demand.exchange for demand in demands if demand] + [recording.exchange() for recording in self._used_recordings()]

    def sample_report(self) -> SampleReport:
        """Return what the sample has shown so far."""
        if not self._sample:
            raise ValueError('this recorder has no sample: create it with one, such as sample="1%"')
        return self._sample.report()

    def verify(self) -> list[VerifiedResponse]:
        """Wait for the proofs of all `exchanges`, and return their verdicts, whose choices have the proved messages.

        Call it again after further steps: it verifies only what is new. It blocks, so use `asyncio.to_thread` in an event
        loop. Raises like `verify_response`, and ValueError if nothing was recorded.

        With a sample, it waits for the proofs of the drawn answers, and returns only the verdicts of proved ones.
        """
        if self._sample:
            verdicts = self._sample.verify()
            if not self._sample.report().answers:
                raise ValueError(_NOTHING_RECORDED)
            return verdicts
        with self._verifying:
            recordings = self._used_recordings()
            if not recordings:
                raise ValueError(_NOTHING_RECORDED)
            # A server proves steps together only if all are demanded before a client waits for one.
            for may_wait in (False, True):
                for number, recording in enumerate(recordings, 1):
                    try:
                        self._verify(recording, may_wait)
                    except (ProofPending, Rejected, RequestFailed, NotProved, NeedsCheckpoint, ValueError) as error:
                        # A request that refers to an earlier response is unusable until that one is verified.
                        is_early = isinstance(error, ProofPending | ValueError) or getattr(error, "status", None) == 429
                        if is_early and not may_wait:
                            continue
                        # A wrong download must not spoil the next attempt.
                        self._downloaders.clear()
                        error.args = (f"exchange {number} of {len(recordings)}: {error}",)
                        raise
            return [recording.verdict for recording in recordings if recording.verdict]

    def _verify_on_arrival(self, recording: _Recording) -> None:
        try:
            if self._sample:
                self._add_to_sample(self._sample, recording)
                return
            with self._verifying:
                self._verify(recording, may_wait=True)
        except Exception as error:
            self._downloaders.clear()
            # After any other error the client may retry, since it has not seen this answer.
            if isinstance(error, Rejected):
                self._rejection = error
                self._recordings.append(recording)
                if self._sample:
                    self._sample.rejection = error
            raise

    def _start(self, client: Any, request: Any) -> None:
        if self._rejection:
            # Clients retry after an error, which would give the server further attempts.
            raise self._rejection
        if self._sample:
            attached = AttachedClient(client, request)
            if attached.has_origin_of(request.extensions[_FIRST_URL]):
                self._latest_clients[base_url_of(str(request.url.copy_with(query=None)))] = attached
            self._sample.check()
        request.extensions[_SENT_AT] = time.time()

    def _used_recordings(self) -> list[_Recording]:
        return [recording for recording in self._recordings if recording.may_have_been_used()]

    def _verify(self, recording: _Recording, may_wait: bool) -> None:
        exchange = recording.checked_exchange()
        if recording.verified != exchange:
            downloader = self._downloader(exchange.url, recording.intended_client(), may_wait)
            verdict = verify_response(
                exchange.request, exchange.response, self._model_id, **self._options_for(recording, exchange, downloader)
            )
            self._history.add(verdict, [choice.prompt_tokens for choice in verdict.choices])
            recording.verdict = verdict
            recording.verified = exchange

    def _add_to_sample(self, sample: Sample, recording: _Recording) -> None:
        exchange = recording.checked_exchange()
        downloader = self._downloader(exchange.url, recording.intended_client(), may_wait=True)
        options = self._options_for(recording, exchange, downloader)
        options["log_key"] = sample.log_key(options.get("log_key"), downloader)
        sampled = sample.draw(exchange, self._model_id, options)
        if sampled["needs_proof"]:
            prove = functools.partial(verify_response, exchange.request, exchange.response, self._model_id, **options)
            verdict = sample.add_proved(sampled["chance"], prove)
            self._history.add(verdict, [choice.prompt_tokens for choice in verdict.choices])
        else:
            self._history.add(sampled["receipt"], sampled["prompt_tokens"])

    def _prove_demand(self, demand: Demand, may_wait: bool) -> VerifiedResponse:
        exchange = demand.exchange
        downloader = self._downloader(exchange.url, self._latest_clients.get(base_url_of(exchange.url)), may_wait)
        # The receipt was checked before the draw. Another tolerance could clear a false answer, or reject a true one.
        options = {**self._options, "server": downloader, "sent_at": exchange.sent_at, "tolerance": 0, **demand.options}
        try:
            return verify_response(exchange.request, exchange.response, self._model_id, **options)
        except ProofPending:
            raise
        except Exception:
            self._downloaders.clear()
            raise

    def _options_for(self, recording: _Recording, exchange: RecordedExchange, downloader: Downloader) -> dict[str, Any]:
        options = self._options | {"server": downloader, "sent_at": exchange.sent_at, "api": api_of(recording.request) or ...}
        return options | {"stored_items": self._history.items_for(exchange.request)}

    def _downloader(self, url: str, attached: AttachedClient | None, may_wait: bool) -> Downloader:
        """A request's credentials go only to the server that has already received them."""
        server = base_url_of(url) if self._server is None else self._server
        return self._downloaders.setdefault(server, Downloader(server, self._api_key)).through(attached, may_wait)

    def _on_request(self, client: Any, request: Any) -> None:
        request.extensions.setdefault(_FIRST_URL, request.url)
        if asks_model(request):
            request.read()
            self._start(client, request)

    async def _on_async_request(self, client: Any, request: Any) -> None:
        request.extensions.setdefault(_FIRST_URL, request.url)
        if asks_model(request):
            await request.aread()
            self._start(client, request)

    def _on_response(self, client: Any, response: Any) -> None:
        if not _has_answer(response):
            return
        if self._holds_answers:
            response.read()
        recording = _Recording(client, response)
        if self._holds_answers:
            self._verify_on_arrival(recording)
        if not self._sample:
            self._recordings.append(recording)

    async def _on_async_response(self, client: Any, response: Any) -> None:
        if not (self._holds_answers and _has_answer(response)):
            self._on_response(client, response)
            return
        await response.aread()
        recording = _Recording(client, response)
        # httpx depends on anyio. Version 4.1 renamed the option with which a cancelled task does not wait for the thread.
        run = importlib.import_module("anyio.to_thread").run_sync
        option = "abandon_on_cancel" if "abandon_on_cancel" in inspect.signature(run).parameters else "cancellable"
        await run(self._verify_on_arrival, recording, **{option: True})
        if not self._sample:
            self._recordings.append(recording)


def _has_answer(response: Any) -> bool:
    return asks_model(response.request) and response.status_code < 400
