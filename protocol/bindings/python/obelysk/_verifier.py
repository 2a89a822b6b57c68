"""Verifies proofs and their texts. This module only converts arguments and results."""

import functools
import os
import re
import time
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec

from ._checkpoints import Checkpoint, CheckpointStore
from ._library import PROOF_MODULE, TEXT_MODULE, Bytes, NeedsCheckpoint, call, to_bytes, to_json

MODEL_FILES = (
    "manifest.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "generation_config.json",
    "config.json",
)
"""The files that `verify` reads to compare texts, as far as the model has them."""

_INPUT_OPTIONS = ("prompt", "messages", "text")

Files = Mapping[str, Bytes] | str | os.PathLike[str]
_Parameters = ParamSpec("_Parameters")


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
    warning_codes: list[str] = field(default_factory=list)
    """The stable code of each warning."""
    decoding: list[dict[str, Any]] = field(default_factory=list)
    """Decoders only: the options and the `logit_bias` with which each completion's tokens were chosen, as a request has them."""
    checkpoint: Checkpoint | None = None
    """Continued proofs only: give this to verify the proofs that continue this one."""
    inherited_tokens: int = 0
    """The number of the prompt's tokens that the proof inherits from one of your checkpoints."""
    derivation: int | None = None
    """Compressed proofs only: the version of the derivation that gives the proof's key."""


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
    needs_checkpoint: str | None = None
    """The id of the checkpoint that the proof continues, if any."""


@dataclass(frozen=True)
class KnownModel:
    """A model id that this project computed from published weights."""

    preset: str
    """The name that stands for this id, and for those of the preset's other releases."""
    release: str
    source: str
    model_id: str


def _warn_of_none(function: Callable[_Parameters, Accepted]) -> Callable[_Parameters, Accepted]:
    """Warn where an explicit None skips a check. It may be a forwarded default, but also a tool call's `content`."""

    @functools.wraps(function)
    def checked(*arguments: _Parameters.args, **options: _Parameters.kwargs) -> Accepted:
        has_input = any(options.get(name) is not None for name in _INPUT_OPTIONS)
        names = ("completion", "model_id", *(() if has_input else _INPUT_OPTIONS))
        if skipped := [name for name in names if options.get(name, ...) is None]:
            warnings.warn(f"not checked, because the value is None: {', '.join(skipped)}", stacklevel=2)
        return function(*arguments, **options)

    return checked


@_warn_of_none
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
    min_p: float | None = None,
    repetition_penalty: float | None = None,
    presence_penalty: float | None = None,
    frequency_penalty: float | None = None,
    logit_bias: Mapping[int, float] | Mapping[str, float] | None = None,
    files: Files | None = None,
    prompt: str | None = None,
    messages: Iterable[Mapping[str, Any]] | None = None,
    completion: str | None = None,
    stop: str | Iterable[str] | None = None,
    ended: bool = False,
    text: str | None = None,
    model_id: str | None = None,
    key: str | None = None,
    strict: bool = True,
    allow: Iterable[str] = (),
    checkpoints: Iterable[Checkpoint] = (),
    key_list: Bytes | None = None,
    max_tokens: int | None = None,
) -> Accepted:
    """Verify a proof against `registration`, the contents of the model's `registered.obr` file.

    `model_id` requires that the registration has this id, or is that of the known model with this name.
    A compressed proof needs its `key` or the model's `key_list`, from `obelysk chain key`; never take them from the prover. With
    both, the key is the model key that confirms the list. A padded proof of a known model needs neither.
    A continued proof may need one of your `checkpoints`, and raises NeedsCheckpoint without it.
    A proof with a warning is rejected, unless `allow` has its code, an option below accepts it, or `strict` is False.
    `temperature` and `seed` require an answer sampled with them; the prover must not have chosen the seed. Without `seed`, or
    with `drawn`, which accepts any sampling, the result has a warning. `sequence` applies this to one sequence of a batch only.
    `hidden` accepts proofs that leave prompts or completions out: their ids are -1.
    `weights_checked` states that you, or somebody you trust, ran `obelysk model check` on this registration.
    `tolerance` accepts tokens within this gap, in nats, of the model's own choice; never take it from the prover. `scored`
    accepts any completion, with a warning. `top_k`, `top_p` and `min_p` require sampling from the likeliest tokens only.
    They, the penalties and `logit_bias` must be those of the request: an answer with others is rejected.

    `files` is the model's folder, or the contents of its `MODEL_FILES` by name. With it the result has `texts`, and you can
    require a `prompt` or the `messages` of a chat, a `completion` that ends at a `stop` sequence, that the completion `ended`
    with its end token, or an encoder's `text`. The texts apply to `sequence`, or else to the first sequence. A `completion` that
    was cut off needs your request's `max_tokens`.

    Raises Rejected with the reason, and ValueError for an invalid registration, invalid options or files that the model id does
    not cover. A text or a model id that is None is not checked, and gives a UserWarning.
    """
    # The string "false" must not remove a warning or admit an answer, and None must not turn a requirement off.
    flags = {"drawn": drawn, "hidden": hidden, "weights_checked": weights_checked, "scored": scored}
    numbers = {"temperature": temperature, "seed": seed, "sequence": sequence, "tolerance": tolerance}
    numbers |= {"top_k": top_k, "top_p": top_p, "min_p": min_p, "repetition_penalty": repetition_penalty}
    numbers |= {"presence_penalty": presence_penalty, "frequency_penalty": frequency_penalty}
    options: dict[str, Any] = {name: True for name, flag in flags.items() if flag and _flag(name, flag)}
    options |= {name: _number(name, value) for name, value in numbers.items() if value is not None}
    options |= strictness(strict, allow)
    if logit_bias is not None:
        options["logit_bias"] = _biases(logit_bias)
    if model_id is not None:
        options["model_id"] = checked_model_id(model_id)
    if key is not None:
        # White space could add an option.
        if not (isinstance(key, str) and re.fullmatch(r"\S+", key)):
            raise ValueError(f"key must be a string without spaces, not {key!r}")
        options["key"] = key
    if key_list is not None:
        options["key_list"] = to_bytes(key_list).hex()
    texts = {
        "prompt": prompt,
        "messages": None if messages is None else [dict(message) for message in messages],
        "completion": completion,
        "stop": stop,
        "ended": _flag("ended", ended) or None,
        "text": text,
        "max_tokens": max_tokens,
    }
    expected = {name: value for name, value in texts.items() if value is not None}
    store = CheckpointStore(list(checkpoints))
    if files is not None:
        # The texts must be checked under the same bytes as the proof, even if the caller's buffer changes meanwhile.
        verdict = _verify_with_texts(proof, to_bytes(registration), files, options | expected, store)
    elif expected:
        raise ValueError(f"{next(iter(expected))} needs the model's tokenizer: give the model's folder as files")
    else:
        verdict = _verify_proof(proof, registration, _words(options), store)
    if "checkpoint" in verdict:
        verdict["checkpoint"] = Checkpoint(verdict["checkpoint"], bytes.fromhex(verdict.pop("checkpoint_data")))
    verdict["scores"] = [_score(score) for score in verdict["scores"]]
    return Accepted(**_statement(verdict))


def inspect(proof: Bytes) -> Header:
    """Return a proof's header without verifying anything. Raises Rejected if the bytes are not a proof."""
    return Header(**_statement(call(PROOF_MODULE, "obelysk_inspect", proof)))


def model_id(registration: Bytes) -> str:
    """Return the id of a registered model, 64 hexadecimal digits. Raises ValueError if the registration is invalid."""
    return str(call(PROOF_MODULE, "obelysk_model", registration)["model_id"])


def known_models() -> list[KnownModel]:
    """Return the models whose names can be given instead of a model id."""
    return [KnownModel(**model) for model in call(PROOF_MODULE, "obelysk_known_models")["models"]]


class _InvalidModelId(TypeError, ValueError):
    """Release 0.2.0 raised TypeError for any invalid model id, and other invalid values raise ValueError."""


def checked_model_id(value: object) -> str:
    """Return a model id or the name of a known model."""
    if isinstance(value, str) and (
        re.fullmatch(r"[0-9a-fA-F]{64}", value) or any(model.preset == value for model in known_models())
    ):
        return value
    raise _InvalidModelId(
        f"model_id must be 64 hexadecimal digits, or the name of a known model such as smollm2, not {value!r}; "
        "`obelysk model list` shows both"
    )


def _word(name: str, value: object) -> str:
    """Return a string without white space, which could otherwise add an option."""
    if not isinstance(value, str) or not re.fullmatch(r"\S+", value):
        raise TypeError(f"{name} must be a string without spaces, not {value!r}")
    return value


def strictness(strict: bool, allow: Iterable[str]) -> dict[str, Any]:
    """Return those of the two options that differ from their defaults."""
    codes = [_word("each code in allow", code) for code in ([allow] if isinstance(allow, str) else allow)]
    return ({"allow": codes} if codes else {}) | ({} if _flag("strict", strict) else {"strict": False})


def _flag(name: str, value: object) -> bool:
    if value not in (True, False):
        raise TypeError(f"{name} must be True or False")
    return bool(value)


def _number(name: str, value: object) -> float:
    if not isinstance(value, Real) or isinstance(value, bool):
        raise TypeError(f"{name} must be a number, not {type(value).__name__}")
    # The text of a NumPy float32 has the decimals that its author wrote.
    return int(value) if isinstance(value, Integral) else float(str(value))


def _biases(given: object) -> dict[str, float]:
    """Return a `logit_bias` as JSON has it. Requests name the tokens by integers or by their digits."""
    if not isinstance(given, Mapping) or not all(re.fullmatch(r"[0-9]+", str(token)) for token in given):
        raise TypeError("logit_bias must map token ids to numbers")
    biases = {str(int(token)): _number("each logit_bias", bias) for token, bias in given.items()}
    if len(biases) < len(given):
        raise ValueError("logit_bias names a token twice")
    return biases


def _words(options: dict[str, Any]) -> bytes:
    """Encode options for the module that verifies proofs, which reads no JSON."""
    options = options | {"logit_bias": [f"{token}:{bias}" for token, bias in options.get("logit_bias", {}).items()]}
    pairs = [(name, item) for name, value in options.items() for item in (value if isinstance(value, list) else [value])]
    words = (name if value is True else f"{name}={'false' if value is False else value}" for name, value in pairs)
    return " ".join(words).encode()


def read_files(files: Files, names: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of those of the named files that exist."""
    if isinstance(files, Mapping):
        return {name: to_bytes(files[name]) for name in names if name in files}
    return {name: Path(files, name).read_bytes() for name in names if Path(files, name).is_file()}


def _verify_proof(proof: Bytes, registration: Bytes, words: bytes, store: CheckpointStore) -> dict[str, Any]:
    """Pass only the checkpoint that the verifier asks for, which it does before any work."""
    try:
        return call(PROOF_MODULE, "obelysk_verify_with_options", registration, proof, words)
    except NeedsCheckpoint as needs:
        if not (checkpoint := store.get(needs.id)):
            raise
    words += f" checkpoint={checkpoint.id}:{checkpoint.data.hex()}".encode()
    return call(PROOF_MODULE, "obelysk_verify_with_options", registration, proof, words)


def _verify_with_texts(
    proof: Bytes, registration: bytes, files: Files, options: dict[str, Any], store: CheckpointStore
) -> dict[str, Any]:
    """Verify a proof in one module, and its texts in the other."""
    words = call(TEXT_MODULE, "obelysk_proof_options", to_json(options))["options"]
    verdict = _verify_proof(proof, registration, words.encode(), store)
    contents = read_files(files, MODEL_FILES)
    request = {
        "manifest": call(PROOF_MODULE, "obelysk_model", registration)["manifest"],
        "files": [{"name": name, "bytes": len(content)} for name, content in contents.items()],
        "time": int(time.time()),
        "options": options,
        "verdict": verdict,
    }
    checked = call(TEXT_MODULE, "obelysk_check_verdict", to_json(request), b"".join(contents.values()))
    checked["texts"] = [Texts(**texts) for texts in checked["texts"]]
    checked["token_texts"] = {int(token): text for token, text in checked["token_texts"].items()}
    return verdict | checked


def _score(score: dict[str, Any]) -> Score:
    tokens = [TokenScore(**token | {"top": [TokenLogprob(*likely) for likely in token["top"]]}) for token in score["tokens"]]
    fields: dict[str, Any] = {**score, "tokens": tokens}
    return Score(**fields)


def _statement(answer: dict[str, Any]) -> dict[str, Any]:
    sampling = [drawn and Sampling(**drawn) for drawn in answer["sampling"]]
    return answer | {"sequences": [Sequence(*pair) for pair in answer["sequences"]], "sampling": sampling}
