"""A thin ctypes wrapper. All verification happens in the shared library next to this file."""

import ctypes
import functools
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from numbers import Real
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec

_LIBRARIES = {"win32": "obelysk_verify.dll", "darwin": "libobelysk_verify.dylib"}
_LENGTH_BYTES = 4
_FUNCTIONS = {
    "obelysk_verify_with_options": 3,
    "obelysk_verify_response": 4,
    "obelysk_check_texts": 2,
    "obelysk_inspect": 1,
    "obelysk_model": 1,
}
"""The library's functions, and the number of byte strings that each takes."""

MODEL_FILES = (
    "manifest.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "generation_config.json",
    "config.json",
)
"""The files that `verify` reads to compare texts, as far as the model has them."""

Bytes = bytes | bytearray | memoryview
Files = Mapping[str, Bytes] | str | os.PathLike[str]
_Parameters = ParamSpec("_Parameters")


class Rejected(Exception):
    """The verifier rejected the proof. The message gives the reason."""

    inexact: bool = False
    """The proof is valid, but its tokens are further from the model's own choices than the tolerance allows."""


class Sequence(NamedTuple):
    """The token counts of a prompt and of its completion."""

    prompt: int
    completion: int


class Sampling(NamedTuple):
    """The parameters that a completion was sampled with."""

    temperature: float
    seed: int


class TokenLogprob(NamedTuple):
    """A token and its log-probability."""

    id: int
    logprob: float


@dataclass(frozen=True)
class TokenScore:
    """One token of a completion. Gaps and log-probabilities are in nats."""

    id: int
    choice: int
    """The token that the model would have chosen here."""
    gap: float
    """The logit of `choice` minus that of `id`."""
    logprob: float | None
    """The token's log-probability, if the proof states it."""
    top: list[TokenLogprob]
    """The likeliest tokens, if the proof states them."""


@dataclass(frozen=True)
class Score:
    """How a completion compares with the model's own choices."""

    exact: bool
    """Whether every token is the model's own choice."""
    exact_tokens: int
    least_tolerance: float | None
    """The least tolerance that admits the completion, if any does."""
    largest_gap: float
    gap_sum: float
    logprob: float | None
    """The completion's log-probability, if the proof states it."""
    logprob_error: float | None
    """A bound on the error of each token's log-probability."""
    perplexity: float | None
    top_k: int | None
    """With `top_p`: how the sampling was truncated, if it was."""
    top_p: float | None
    tokens: list[TokenScore]


@dataclass(frozen=True)
class Texts:
    """The decoded texts of one sequence. An encoder's input is one prompt without a completion."""

    prompt: str | None
    """The prompt with its special tokens, or None if the proof hides it."""
    completion: str | None
    """The completion without its end token, or None if the proof hides it."""
    exact: bool
    """Whether tokenising `prompt` gives back exactly its proved ids."""
    end: str | None
    """`ended`, `cut_off` or `goes_on`, if the completion is visible and the model id covers the end tokens."""
    pieces: list[str]
    """The part of `completion` that each of its tokens adds."""


@dataclass(frozen=True)
class Accepted:
    """The statement of an accepted proof."""

    security_bits: float
    """Security level in bits: forging the proof takes about 2^security_bits operations."""
    mode: int
    """How the proof binds the weights: 0, 1 or 2."""
    model_id: str
    """The id of the registered model, 64 hexadecimal digits: compare it with the one you expect."""
    ids: list[int]
    """Token ids of all prompts and completions, or of an encoder's input. A token that the proof hides is -1."""
    sequences: list[Sequence]
    """Decoders only: the token counts of each prompt and its completion, in the order of `ids`."""
    output: list[int]
    """Encoders: the sum of each output channel over all tokens."""
    digest: str
    """Identifier of this proof, 64 hexadecimal digits."""
    sampling: list[Sampling | None]
    """Decoders only: how each completion was sampled, or None for greedy decoding."""
    warnings: list[str] = field(default_factory=list)
    """Ways in which the prover could have influenced the answer. Show them with the result."""
    scores: list[Score] = field(default_factory=list)
    """Decoders only: how each completion compares with the model's own choices."""
    scored: list[int] = field(default_factory=list)
    """The sequences, counted from 0, that were accepted although they are not the model's answers."""
    texts: list[Texts] = field(default_factory=list)
    """With `files`: the texts of each sequence."""
    token_texts: dict[int, str] = field(default_factory=dict)
    """With `files`: the text of each token that `scores` names as another choice or in `top`, by its id."""


@dataclass(frozen=True)
class Header:
    """The unverified contents of a proof's header."""

    version: int
    """Version of the protocol."""
    suite: int
    """1: Blake2s. 2: Poseidon252, for contracts."""
    mode: int
    model_id: str
    ids: list[int]
    sequences: list[Sequence]
    output: list[int]
    sampling: list[Sampling | None]


def _refuse_missing_values(function: Callable[_Parameters, Accepted]) -> Callable[_Parameters, Accepted]:
    """Tell an explicit None from an omitted option, where None would skip a check. A tool call's `content` is None."""

    @functools.wraps(function)
    def checked(*arguments: _Parameters.args, **options: _Parameters.kwargs) -> Accepted:
        requirements = ["prompt", "messages", "completion", "text", "model_id"]
        if options.get("temperature") or options.get("drawn"):
            requirements.append("seed")
        for name in requirements:
            if name in options and options[name] is None:
                raise TypeError(f"{name} is None: give a value, or leave the option out")
        return function(*arguments, **options)

    return checked


@_refuse_missing_values
def verify(
    proof: Bytes,
    registration: Bytes,
    *,
    drawn: bool = False,
    hidden: bool = False,
    temperature: float | None = None,
    seed: int | None = None,
    sequence: int | None = None,
    weights_checked: bool = False,
    tolerance: float | None = None,
    scored: bool = False,
    top_k: int | None = None,
    top_p: float | None = None,
    files: Files | None = None,
    prompt: str | None = None,
    messages: Iterable[Mapping[str, str]] | None = None,
    completion: str | None = None,
    stop: str | Iterable[str] | None = None,
    ended: bool = False,
    text: str | None = None,
    model_id: str | None = None,
) -> Accepted:
    """Verify a proof against `registration`, the contents of the model's `registered.obr` file.

    `model_id` requires that the registration has this id.
    `temperature` and `seed` require an answer sampled with them; the prover must not have chosen the seed. Without `seed`, or
    with `drawn`, which accepts any sampling, the result has a warning. `sequence` applies this to one sequence of a batch only.
    `hidden` accepts proofs that leave prompts or completions out: their ids are -1.
    `weights_checked` states that you, or somebody you trust, ran `obelysk model check` on this registration.
    `tolerance` accepts tokens within this gap, in nats, of the model's own choice; never take it from the prover. `scored`
    accepts any completion, with a warning. `top_k` and `top_p` require sampling from the likeliest tokens only.

    `files` is the model's folder, or the contents of its `MODEL_FILES` by name. With it the result has `texts`, and you can
    require a `prompt` or the `messages` of a chat, a `completion` that ends at a `stop` sequence, that the completion `ended`
    with its end token, or an encoder's `text`. The texts apply to `sequence`, or else to the first sequence.

    Raises Rejected with the reason, and ValueError for an invalid registration, invalid options or files that the model id does
    not cover. Raises TypeError if a text, the model id or the seed of a sampled answer is given as None.
    """
    # The string "false" must not remove a warning or admit an answer.
    flags = {"drawn": drawn, "hidden": hidden, "weights_checked": weights_checked, "scored": scored}
    for name, flag in {**flags, "ended": ended}.items():
        if (flag or name == "ended") and flag not in (True, False):
            raise TypeError(f"{name} must be True or False")
    texts = {
        "prompt": prompt,
        "messages": None if messages is None else [dict(message) for message in messages],
        "completion": completion,
        "stop": None if stop is None else [stop] if isinstance(stop, str) else list(stop),
        "ended": bool(ended) or None,
        "text": text,
    }
    expected: dict[str, Any] = {name: value for name, value in texts.items() if value is not None}
    if expected and files is None:
        raise ValueError(f"{next(iter(expected))} needs the model's tokenizer: give the model's folder as files")
    if sequence is not None:
        expected["sequence"] = sequence
    elif not ended and expected.keys() & {"prompt", "messages", "completion"}:
        # As in `obelysk verify`, the other requirements apply to the sequence whose texts are compared.
        sequence = 0
    options = _options(
        flags,
        {"temperature": temperature, "seed": seed, "sequence": sequence, "tolerance": tolerance, "top_k": top_k, "top_p": top_p},
    )
    # The texts must be checked under the same bytes as the proof, even if the caller's buffer changes meanwhile.
    registration = _bytes(registration)
    if model_id is not None:
        _check_model(registration, model_id)
    verdict = _call("obelysk_verify_with_options", registration, proof, options)
    if files is not None:
        verdict |= _check_texts(verdict, registration, files, expected)
    fields = _statement(verdict)
    fields["scores"] = [_score(score) for score in verdict["scores"]]
    return Accepted(**fields)


def inspect(proof: Bytes) -> Header:
    """Return a proof's header without verifying anything. Raises Rejected if the bytes are not a proof."""
    return Header(**_statement(_call("obelysk_inspect", proof)))


def model_id(registration: Bytes) -> str:
    """Return the id of a registered model, 64 hexadecimal digits. Raises ValueError if the registration is invalid."""
    return str(_call("obelysk_model", registration)["model_id"])


def _model_id_digits(given: object) -> str:
    if not isinstance(given, str) or not re.fullmatch(r"[0-9a-fA-F]{64}", given):
        raise TypeError("model_id must be 64 hexadecimal digits")
    return given.lower()


def _check_model(registration: bytes, expected: object) -> None:
    if _model_id_digits(expected) != (found := model_id(registration)):
        raise Rejected(f"the registration is of model {found}, not of the one that you gave")


def _options(flags: dict[str, bool], numbers: dict[str, float | None]) -> bytes:
    """Encode the options for the library, which validates their values."""
    words = [name for name, given in flags.items() if given]
    for name, value in numbers.items():
        if value is None:
            continue
        if not isinstance(value, Real):
            raise TypeError(f"{name} must be a number, not {type(value).__name__}")
        words.append(f"{name}={value}")
    return " ".join(words).encode()


def _read_files(files: Files, names: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of those of the named files that exist."""
    if isinstance(files, Mapping):
        return {name: _bytes(files[name]) for name in names if name in files}
    return {name: Path(files, name).read_bytes() for name in names if Path(files, name).is_file()}


def _check_texts(verdict: dict[str, Any], registration: bytes, files: Files, expected: dict[str, Any]) -> dict[str, Any]:
    """Compare an accepted proof's ids with the expected texts. Return the fields that this adds to the verdict."""
    contents = _read_files(files, MODEL_FILES)
    tokens = [token for score in verdict["scores"] for token in score["tokens"]]
    choices = {token["choice"] for token in tokens if token["choice"] != token["id"]}
    request = {
        "manifest": _call("obelysk_model", registration)["manifest"],
        "files": [{"name": name, "bytes": len(content)} for name, content in contents.items()],
        "ids": verdict["ids"],
        "sequences": verdict["sequences"],
        "scored": verdict["scored"],
        "expected": expected,
        "named_ids": sorted(choices | {likely for token in tokens for likely, _ in token["top"]}),
        "time": int(time.time()),
    }
    checked = _call("obelysk_check_texts", json.dumps(request).encode(), b"".join(contents.values()))
    return {
        "texts": [Texts(**texts) for texts in checked["texts"]],
        "token_texts": {int(token): text for token, text in checked["token_texts"].items()},
        "warnings": verdict["warnings"] + checked["warnings"],
    }


def _score(score: dict[str, Any]) -> Score:
    tokens = [TokenScore(**token | {"top": [TokenLogprob(*likely) for likely in token["top"]]}) for token in score["tokens"]]
    fields: dict[str, Any] = {**score, "tokens": tokens}
    return Score(**fields)


def _bytes(given: Bytes) -> bytes:
    if not isinstance(given, Bytes):
        raise TypeError(f"expected the file's contents as bytes, got {type(given).__name__}")
    # This does not copy a value that is already `bytes`.
    return bytes(given)


def _load() -> ctypes.CDLL:
    library = ctypes.CDLL(str(Path(__file__).with_name(_LIBRARIES.get(sys.platform, "libobelysk_verify.so"))))
    block = [ctypes.c_char_p, ctypes.c_size_t]
    for name, inputs in _FUNCTIONS.items():
        function = getattr(library, name)
        function.argtypes = block * inputs
        function.restype = ctypes.c_void_p
    library.obelysk_free.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    library.obelysk_free.restype = None
    return library


_library = _load()


def _call(name: str, *inputs: Bytes) -> dict[str, Any]:
    """Call a library function with byte strings. Return its result, or raise the error that it reports."""
    arguments: list[bytes | int] = []
    for content in map(_bytes, inputs):
        arguments += [content, len(content)]
    at = getattr(_library, name)(*arguments)
    length = int.from_bytes(ctypes.string_at(at, _LENGTH_BYTES), "little")
    answer: dict[str, Any] = json.loads(ctypes.string_at(at + _LENGTH_BYTES, length))
    _library.obelysk_free(at, _LENGTH_BYTES + length)
    if "reason" in answer:
        rejected = Rejected(answer["reason"])
        rejected.inexact = answer.get("inexact", False)
        raise rejected
    if "unusable" in answer:
        raise ValueError(answer["unusable"])
    if "failure" in answer:
        raise RuntimeError(f"the verifier crashed, so nothing is proved: {answer['failure']}")
    return answer


def _statement(answer: dict[str, Any]) -> dict[str, Any]:
    sampling = [drawn and Sampling(**drawn) for drawn in answer["sampling"]]
    return answer | {"sequences": [Sequence(*pair) for pair in answer["sequences"]], "sampling": sampling}
