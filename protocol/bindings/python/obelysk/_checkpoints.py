"""Keeps the checkpoints from which continued proofs start, in memory and perhaps in a folder."""

import os
import re
import secrets
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from ._library import to_bytes

_SALT_BYTES = 16


@dataclass(frozen=True)
class Checkpoint:
    """What a verifier remembers of a continued proof, so that it can verify the proofs that continue it.

    Anyone can write a checkpoint from which any answer follows. So take it from a verdict, or pin it: create it with an `id` that
    you trust as you trust a model id. The `data` may then come from anywhere, because the verifier compares it with the id.
    """

    id: str
    """64 hexadecimal digits."""
    data: bytes = field(repr=False)
    """The contents of a `.obc` file. They include the text."""

    def __post_init__(self) -> None:
        """Check the id, which becomes a file's name and part of an option."""
        if not (isinstance(self.id, str) and re.fullmatch(r"[0-9a-f]{64}", self.id)):
            raise ValueError(f"a checkpoint's id must be 64 lower-case hexadecimal digits, not {self.id!r}")
        object.__setattr__(self, "data", to_bytes(self.data))


Checkpoints = Iterable[Checkpoint] | str | os.PathLike[str]


class CheckpointStore:
    """Checkpoints that the caller has verified or pinned."""

    def __init__(self, given: Checkpoints) -> None:
        """Take checkpoints, or the folder in which they are stored."""
        self._folder: Path | None = None
        self._held: dict[str, Checkpoint] = {}
        if isinstance(given, str | os.PathLike):
            self._folder = _private_folder(Path(given).absolute())
            return
        for checkpoint in given:
            if not isinstance(checkpoint, Checkpoint):
                raise TypeError(f"checkpoints must be obelysk.Checkpoint objects, not {type(checkpoint).__name__}")
            self._held[checkpoint.id] = checkpoint

    def get(self, checkpoint_id: str) -> Checkpoint | None:
        """Return the checkpoint with an id that the verifier names."""
        if self._folder is None:
            return self._held.get(checkpoint_id)
        try:
            return Checkpoint(checkpoint_id, (self._folder / f"{checkpoint_id}.obc").read_bytes())
        except FileNotFoundError:
            return None

    def add(self, checkpoint: Checkpoint) -> None:
        """Keep the checkpoint of a proof that has just been verified."""
        if self._folder is None:
            self._held[checkpoint.id] = checkpoint
            return
        _write(self._folder / f"{checkpoint.id}.obc", checkpoint.data)

    def path_of(self, name: str) -> Path | None:
        """Return the path of another file in the folder, if there is one."""
        return self._folder / name if self._folder else None

    def salt(self) -> str:
        """Return a random `cache_salt`. A folder keeps it, because a server continues only the proofs that have the same one."""
        salt = secrets.token_hex(_SALT_BYTES)
        if self._folder is None:
            return salt
        path = self._folder / "salt"
        if not path.exists():
            _write(path, salt.encode())
        return path.read_text("ascii", errors="replace")


def _write(path: Path, data: bytes) -> None:
    """Other processes may use the folder too, and must not see half a file."""
    with tempfile.NamedTemporaryFile(dir=path.parent, suffix=".part", delete=False) as file:
        file.write(data)
    Path(file.name).replace(path)


def _private_folder(folder: Path) -> Path:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = folder.stat()
    if hasattr(os, "getuid") and (status.st_uid != os.getuid() or status.st_mode & 0o022):
        raise ValueError(f"other users could put false checkpoints into {folder}: use a folder that only you can change")
    return folder


def read_checkpoint(found: dict[str, str]) -> Checkpoint:
    """Convert a checkpoint that the verifier returns."""
    return Checkpoint(found["id"], bytes.fromhex(found["data"]))
