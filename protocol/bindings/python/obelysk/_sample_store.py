"""Keeps a sample's counts and its open demands in SQLite. `npm/node.js` has the same format."""

import contextlib
import json
import sqlite3
import threading
from collections.abc import Iterator
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

_FORMAT = 1
_SCHEMA = (
    "CREATE TABLE totals (log_key TEXT, demanded INTEGER NOT NULL, proved INTEGER NOT NULL, rejection TEXT)",
    "INSERT INTO totals VALUES (NULL, 0, 0, NULL)",
    "CREATE TABLE chances (chance INTEGER PRIMARY KEY, answers INTEGER NOT NULL)",
    "CREATE TABLE demands (id INTEGER PRIMARY KEY AUTOINCREMENT, drawn_at REAL NOT NULL, url TEXT NOT NULL,"
    " sent_at REAL NOT NULL, request BLOB NOT NULL, response BLOB NOT NULL, options TEXT NOT NULL)",
    f"PRAGMA user_version = {_FORMAT}",
)
_BUSY_TIMEOUT_S = 30
"""Other processes may use the file too, each for one short transaction at a time."""


@dataclass(frozen=True)
class RecordedExchange:
    """The bodies of a request and of its response, as they were sent and received. They are not verified."""

    url: str
    sent_at: float
    """The Unix time of the request."""
    request: bytes
    response: bytes


@dataclass(frozen=True)
class Demand:
    """A drawn turn without a valid proof."""

    drawn_at: float
    exchange: RecordedExchange
    options: dict[str, Any]
    """Its `api`, `tolerance` and `stored_items`, which a later process could not know."""


class SampleStore:
    """One sample. Each change is one transaction, which is on the disk when it returns."""

    def __init__(self, path: Path | None) -> None:
        """Open or create a file, or keep the sample in memory."""
        if path and not path.exists():
            path.touch(mode=0o600)
        self._lock = threading.Lock()
        self._database = sqlite3.connect(path or ":memory:", _BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
        with self._transaction() as run:
            (found,) = run("PRAGMA user_version").fetchone()
            if found not in (0, _FORMAT):
                raise ValueError(f"{path} has format {found}, which needs a later release of this package")
            for statement in () if found else _SCHEMA:
                run(statement)

    def __del__(self) -> None:
        """Close the file, because a recorder has no `close`."""
        if hasattr(self, "_database"):
            self._database.close()

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[Any]:
        with self._lock, self._database:
            self._database.execute("BEGIN IMMEDIATE")
            yield self._database.execute

    def pin_key(self, log_key: str | None) -> str | None:
        """Store the key of the receipts unless there is one, and return the stored one."""
        with self._transaction() as run:
            if log_key:
                run("UPDATE totals SET log_key = ? WHERE log_key IS NULL", (log_key,))
            pinned: str | None = run("SELECT log_key FROM totals").fetchone()[0]
            return pinned

    def add(self, chance: int, demand: Demand | None = None, *, is_proved: bool = False) -> None:
        """Count an answer, together with its demand if it was drawn."""
        with self._transaction() as run:
            run("INSERT INTO chances VALUES (?, 1) ON CONFLICT (chance) DO UPDATE SET answers = answers + 1", (chance,))
            run("UPDATE totals SET demanded = demanded + ?, proved = proved + ?", (bool(demand) or is_proved, is_proved))
            if demand:
                row = (demand.drawn_at, *astuple(demand.exchange), json.dumps(demand.options))
                run("INSERT INTO demands VALUES (NULL, ?, ?, ?, ?, ?, ?)", row)

    def open_demands(self) -> dict[int, float]:
        """Return the Unix time at which each was drawn, by its number."""
        with self._transaction() as run:
            return dict(run("SELECT id, drawn_at FROM demands ORDER BY id"))

    def demand(self, number: int) -> Demand | None:
        """Return a demand, unless it has been settled."""
        with self._transaction() as run:
            row = run("SELECT * FROM demands WHERE id = ?", (number,)).fetchone()
        return Demand(row[1], RecordedExchange(*row[2:6]), json.loads(row[6])) if row else None

    def settle(self, number: int) -> None:
        """Count a demand's valid proof, unless another process has."""
        with self._transaction() as run:
            run("UPDATE totals SET proved = proved + ?", (run("DELETE FROM demands WHERE id = ?", (number,)).rowcount,))

    def reject(self, reason: str) -> None:
        """End the sample for good."""
        with self._transaction() as run:
            run("UPDATE totals SET rejection = ? WHERE rejection IS NULL", (reason,))

    def totals(self) -> tuple[dict[str, Any], str | None]:
        """Return the tally in the verifier's form, and the reason of a rejection."""
        with self._transaction() as run:
            demanded, proved, rejection = run("SELECT demanded, proved, rejection FROM totals").fetchone()
            return {"chances": dict(run("SELECT * FROM chances")), "demanded": demanded, "proved": proved}, rejection
