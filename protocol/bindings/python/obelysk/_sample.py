"""Keeps a recorder's sample, and pursues its demands. The verifier has the rule of the draws, and the statement."""

import json
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._client import NotProved, RequestFailed
from ._download import Downloader, ProofPending
from ._library import TEXT_MODULE, Rejected, call, to_json
from ._response import VerifiedResponse, draw_response
from ._sample_store import Demand, RecordedExchange, SampleStore

_MAX_OPEN_DEMANDS = 256
"""With this many, new requests fail until the server has caught up."""
_GRACE_S = 60
"""After a start, a demand has this long even if its deadline passed while no recorder ran."""
_FIRST_PAUSE_S = 1
_MAX_PAUSE_S = 60
"""The pauses between attempts. Those go on while a demand is open, because a late proof still clears the server."""
_LISTING = {"name": "models", "method": "GET", "path": "models", "max_bytes": 4 << 20, "timeout_s": 30, "delay_s": 0}


@dataclass(frozen=True)
class SampleReport:
    """The counts of a sample since it began, and their meaning."""

    statement: str
    detectable: int | None
    """With a confidence of 99 %, fewer answers than this are false. None while the sample is too small, and after a rejection."""
    answers: int
    demanded: int
    proved: int
    overdue: int
    """The number of demands that the server has refused, or has not met by their deadline."""
    rejected: bool


class Sample:
    """The sample of one model at one server."""

    def __init__(
        self, share: str, deadline_s: float, store: SampleStore, prove: Callable[[Demand, bool], VerifiedResponse]
    ) -> None:
        """`prove` verifies a demand. It raises ProofPending for an unfinished proof, unless it may wait."""
        if not isinstance(share, str):
            raise TypeError('sample must be a percentage with its sign, such as "1%"')
        if not deadline_s > 0:
            raise ValueError("proof_deadline must be a number of seconds above 0")
        self.store = store
        self.rejection: Rejected | None = None
        """It ends this recorder's run. Only a false proof also ends the stored sample."""
        self._share = share
        self._deadline_s = deadline_s
        self._prove = prove
        self._grace_until = time.time() + min(deadline_s, _GRACE_S)
        self._state: str | None = None
        self._verdicts: list[VerifiedResponse] = []
        self._failures: dict[int, Exception] = {}
        self._refused: set[int] = set()
        self._store_failure: Exception | None = None
        self._is_pursuing = False
        self._has_new_demand = threading.Event()
        self._drawing, self._proving, self._starting = threading.Lock(), threading.Lock(), threading.Lock()
        # This checks the share before an answer is paid for.
        self.report()

    def report(self) -> SampleReport:
        """Return what the sample has shown."""
        tally, reason = self.store.totals()
        stated = call(TEXT_MODULE, "obelysk_sample_statement", to_json({"share": self._share, "tally": tally}))
        is_rejected = bool(reason or self.rejection)
        if is_rejected:
            stated |= {"statement": "the recorder has rejected a response of the server", "detectable": None}
        counts = {"demanded": tally["demanded"], "proved": tally["proved"], "overdue": len(self._overdue())}
        return SampleReport(**stated, **counts, rejected=is_rejected)

    def check(self) -> None:
        """Raise unless another request may be sent. A server could otherwise escape by sending no proofs."""
        self._raise_if_ended()
        self._pursue()
        if overdue := self._overdue():
            cause = self._failures.get(overdue[0], f"it has none after {self._deadline_s} s")
            raise RequestFailed(f"the server owes the proof of a drawn answer, so no request is sent: {cause}")
        if len(self.store.open_demands()) >= _MAX_OPEN_DEMANDS:
            raise RequestFailed("the server is behind with its proofs, so no request is sent")

    def log_key(self, given: str | None, downloader: Downloader) -> str:
        """Return the key of the receipts. The first receipt pins it, so that a server cannot disown those that it gave."""
        if key := given or self.store.pin_key(None):
            return key
        listing = downloader.get(_LISTING, time.monotonic() + _MAX_PAUSE_S)
        try:
            key = json.loads(listing)["data"][0]["obelysk"]["log_key"]
        except (ValueError, LookupError, TypeError, RecursionError):
            key = None
        if not isinstance(key, str):
            raise RequestFailed("the server names no key for its receipts, which a sample needs: give log_key")
        return key

    def require_key(self, log_key: str, *, pins: bool) -> None:
        """Raise if the sample has the receipts of another key."""
        if self.store.pin_key(log_key.strip() if pins else None) not in (None, log_key.strip()):
            raise ValueError("the sample has receipts of another log_key: use a recorder and a folder for each server")

    def draw(self, exchange: RecordedExchange, model_id: str, options: dict[str, Any]) -> dict[str, Any]:
        """Check a turn's receipt, and draw it. Unless the result `needs_proof`, the turn is counted and may be released."""
        with self._drawing:
            draw = {"share": self._share, "state": self._state, "random": secrets.randbits(32)}
            sampled = draw_response(exchange.request, exchange.response, model_id, draw, options)
            self.require_key(options["log_key"], pins=True)
            if sampled["needs_proof"]:
                return sampled
            self._state = sampled["state"]
        own = {name: options[name] for name in ("api", "tolerance", "stored_items") if options.get(name, ...) is not ...}
        try:
            self.store.add(sampled["chance"], Demand(time.time(), exchange, own) if sampled["is_drawn"] else None)
        except Exception as error:
            # A full disk would otherwise leave only the drawn turns out of the counts.
            self._store_failure = error
            raise
        if sampled["is_drawn"]:
            self._has_new_demand.set()
            self._pursue()
        return sampled

    def add_proved(self, chance: int, prove: Callable[[], VerifiedResponse]) -> VerifiedResponse:
        """Wait for the proof of a turn that its receipt cannot release, and count it."""
        verdict = self._judged(prove)
        self.store.add(chance, is_proved=True)
        self._verdicts.append(verdict)
        return verdict

    def verify(self) -> list[VerifiedResponse]:
        """Wait for the proofs of all open demands, and return the verdicts that this recorder has reached."""
        failures = self._attempt_all()
        self._raise_if_ended()
        if failures:
            raise failures[0]
        return self._verdicts.copy()

    def _raise_if_ended(self) -> None:
        if reason := self.store.totals()[1]:
            raise Rejected(f"the sample has ended, because a proof was rejected: {reason}")
        if failure := self.rejection or self._store_failure:
            raise failure

    def _overdue(self) -> list[int]:
        now = time.time()
        return [
            number
            for number, drawn_at in self.store.open_demands().items()
            if number in self._refused or now > max(drawn_at + self._deadline_s, self._grace_until)
        ]

    def _judged(self, prove: Callable[[], VerifiedResponse]) -> VerifiedResponse:
        try:
            return prove()
        except Rejected as error:
            self.rejection = error
            # An honest server cannot avoid some warnings, and a later recorder may allow them.
            if not error.warning_codes:
                self.store.reject(str(error))
            raise

    def _attempt_all(self) -> list[Exception]:
        """Try each open demand, and return the failures. A server proves several together only if all are demanded first."""
        failures: dict[int, Exception] = {}
        with self._proving:
            numbers = list(self.store.open_demands())
            for may_wait in (False, True):
                for number in numbers:
                    if self.rejection or self.store.totals()[1]:
                        return []
                    failures.pop(number, None)
                    try:
                        self._attempt(number, may_wait)
                    except ProofPending:
                        pass
                    except Exception as error:
                        failures[number] = self._failures[number] = error
                        if _is_refusal(error):
                            self._refused.add(number)
        return list(failures.values())

    def _attempt(self, number: int, may_wait: bool) -> None:
        if demand := self.store.demand(number):
            verdict = self._judged(lambda: self._prove(demand, may_wait))
            self.store.settle(number)
            self._verdicts.append(verdict)
        self._failures.pop(number, None)
        self._refused.discard(number)

    def _pursue(self) -> None:
        """Start the thread that asks for proofs, unless it runs or has nothing to do."""
        with self._starting:
            if not self._is_pursuing and self.store.open_demands():
                self._is_pursuing = True
                threading.Thread(target=self._pursue_until_settled, daemon=True).start()

    def _pursue_until_settled(self) -> None:
        pause_s = _FIRST_PAUSE_S
        try:
            while not self.rejection and not self.store.totals()[1] and self.store.open_demands():
                self._has_new_demand.clear()
                if self._attempt_all():
                    self._has_new_demand.wait(pause_s)
                    pause_s = min(2 * pause_s, _MAX_PAUSE_S)
        finally:
            with self._starting:
                self._is_pursuing = False
        # A turn may have been drawn since the last look.
        if not self.rejection and not self.store.totals()[1]:
            self._pursue()


def _is_refusal(error: Exception) -> bool:
    """A server forgets a demand when it restarts, so other states than `failed` are worth a new one."""
    if isinstance(error, NotProved):
        return error.state == "failed"
    status = error.status if isinstance(error, RequestFailed) else None
    return status is not None and 400 <= status < 500 and status not in (408, 429)
