"""Verifies a whole API response, or its receipt. This module converts arguments and downloads what the verifier asks for."""

import importlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import EllipsisType
from typing import Any

from ._checkpoints import Checkpoint, Checkpoints, CheckpointStore, read_checkpoint
from ._client import NotProved, RequestFailed
from ._download import Deadline, DefaultTimeout, Downloader
from ._library import TEXT_MODULE, Bytes, NeedsCheckpoint, call, to_bytes, to_json
from ._verifier import MODEL_FILES, Files, checked_model_id, read_files, strictness

_TRANSPORT_ARGUMENTS = ("extra_body", "extra_headers", "extra_query", "timeout")
"""The arguments of OpenAI's `create` methods that are not fields of the request."""
_OMITTED_TYPES = ("NotGiven", "Omit")
"""The types with which OpenAI's client marks an argument as absent."""
_DEFAULT_TIMEOUT = DefaultTimeout(600)


@dataclass(frozen=True)
class ToolCall:
    """A call of a function."""

    id: str
    name: str
    arguments: str
    """The arguments as JSON."""


@dataclass(frozen=True)
class Message:
    """One answer, as the verifier read it. It has the same form for every API, streamed or not."""

    content: str | None = None
    """The text of a chat's answer, or of a text completion."""
    reasoning: str | None = None
    refusal: str | None = None
    tool_calls: list[ToolCall] = field(default_factory=list)
    finish_reason: str | None = None
    embedding: list[float] | None = None
    label: str | None = None
    """A classifier's label."""
    scores: list[float] | None = None
    """A classifier's scores, or a reranker's one score."""


@dataclass(frozen=True)
class VerifiedChoice:
    """The proved answer behind one choice of a response."""

    digest: str
    """The identifier of its proof."""
    sequence: int
    """Its sequence in that proof, counted from 0."""
    prompt_tokens: int
    completion_tokens: int
    exact: bool
    """Whether each token is the model's own choice, and not only within the tolerance."""
    seed: int | None
    """The seed, if the answer was sampled."""
    server_chose_sampling: bool
    """Whether the server could have chosen that seed, or declined the requested sampling."""
    constrained: bool = False
    """Whether it follows the request's schema. A server may decline that for strict tools."""
    message: Message = field(default_factory=Message, hash=False)
    """The proved answer. Act on this, and not on another parser's reading of the response."""
    checkpoint: Checkpoint | None = None
    """If its proof is a continued one: give this to verify later responses without that proof."""
    inherited_tokens: int = 0
    """The number of its prompt's tokens that its proof inherits from an earlier one."""
    derivation: int | None = None
    """If its proof is compressed: the version of the derivation that gives the proof's key."""


@dataclass(frozen=True)
class VerifiedResponse:
    """The verdict on an accepted response."""

    model_id: str
    security_bits: float
    """The security of the weakest proof."""
    choices: list[VerifiedChoice]
    unverified: list[str]
    """The paths of the response's fields about which the proofs say nothing."""
    warnings: list[str]
    """The ways in which the server or the registrar could have influenced the response."""
    warning_codes: list[str] = field(default_factory=list)
    """The stable code of each warning."""
    waived: list[str] = field(default_factory=list)
    """The request's parameters that the model supports, but the server declined."""
    ignored: list[str] = field(default_factory=list)
    """The request's parameters that no server can obey with this model."""
    receipt: bool = False
    """Whether the receipt was checked, which needs `log_key`."""
    stored_items: dict[str, str] = field(default_factory=dict)
    """What later requests of the Responses API may refer to, by id. Give it to the calls that verify them."""
    not_compressed: str | None = None
    """With `compressed`: the reason why a choice was verified with an ordinary proof."""


@dataclass(frozen=True)
class SignedChoice:
    """One answer that a receipt covers."""

    index: int
    entry: int
    """Its number in the server's log."""
    message: Message


@dataclass(frozen=True)
class VerifiedReceipt:
    """A response that the server has signed. Only a proof shows that the model gave it."""

    model_id: str
    created: int
    """The response's Unix time."""
    choices: list[SignedChoice]
    warnings: list[str]
    warning_codes: list[str]
    stored_items: dict[str, str] = field(default_factory=dict)
    """As in `VerifiedResponse`, but only signed."""


def verify_response(
    request: Mapping[str, Any] | str | Bytes,
    response: object,
    model_id: str,
    *,
    server: object = None,
    api_key: str | None = None,
    tolerance: float = 0,
    sent_at: float | EllipsisType = ...,
    unfinished: bool = False,
    weights_checked: bool = False,
    files: Files | None = None,
    proofs: Iterable[Bytes] = (),
    timeout: float = _DEFAULT_TIMEOUT,
    max_bytes: int | EllipsisType = ...,
    strict: bool = True,
    allow: Iterable[str] = (),
    log_key: str | EllipsisType = ...,
    raw: bool = False,
    default_sampling: Mapping[str, Any] | EllipsisType = ...,
    checkpoints: Checkpoints = (),
    api: str | EllipsisType = ...,
    stored_items: Mapping[str, str] | EllipsisType = ...,
    compressed: bool | EllipsisType = ...,
    key: str | EllipsisType = ...,
    key_list: Bytes | EllipsisType = ...,
) -> VerifiedResponse:
    """Verify that the model with this id gives `response` to `request`. Never take the id from the server.

    `model_id` can also be the name of one of the `known_models`. A response with a warning is rejected, unless `allow` has its
    code or `strict` is False. `log_key` requires a receipt that this key of the server has signed.

    `request` has the arguments that you gave to OpenAI's or Anthropic's client, and `response` is its result, or the list of a
    stream's chunks. Both can also be the HTTP bodies. `raw` states that they are, and rejects a response in another form than
    the request asks for. `api` requires one of "chat", "completions", "responses" and "messages".

    If the request refers to earlier responses or their items by id, give the `stored_items` of their verdicts.

    Proofs and the model's files come from `server`: that client, or a base URL with its `api_key`. The default is
    OPENAI_BASE_URL with OPENAI_API_KEY. `files`, a model's folder or its contents by name, and `proofs` replace downloads.
    `timeout` limits the seconds for proving and downloading; without it, the call waits until the server has made no progress for
    600 seconds. `max_bytes` limits the size of the downloads that are held at one time (256 MiB).

    The proof of a chat's turn, or of a request with `"continued_proofs": true`, may continue earlier ones. Those are downloaded
    and verified too, unless `checkpoints` has theirs. It is a list, or a folder in which new checkpoints are stored too.

    `compressed` asks for compressed proofs. Unless the model is a known one, they need its model key as `key`, or its `key_list`.
    Both come from `obelysk chain key`; never take them from the server. An answer without such a proof is verified with its
    ordinary one, and the verdict's `not_compressed` says why.

    `tolerance` accepts tokens within this gap, in nats, of the model's own choice. `sent_at` is the Unix time of the request,
    which bounds the date in a chat template. `unfinished` accepts the beginning of a stream. `weights_checked` states that a
    party that you trust ran `obelysk model check --source`. `default_sampling` has the sampling that you expect the server to
    give a request without a temperature, such as `{"temperature": 0.6, "top_p": 0.95}`; any other gives a warning.

    Raises Rejected with the reason. RequestFailed, NotProved and NeedsCheckpoint mean that the response could not be checked,
    and TypeError and ValueError that an argument is invalid.
    """
    options = {
        "tolerance": tolerance,
        "sent_at": sent_at,
        "now": time.time(),
        "unfinished": unfinished,
        "weights_checked": weights_checked,
        "max_bytes": max_bytes,
        "log_key": log_key,
        "raw": raw,
        "default_sampling": default_sampling,
        "api": api,
        "stored_items": stored_items,
        "compressed": compressed,
        "key": key,
        "key_list": key_list if key_list is ... else to_bytes(key_list).hex(),
    }
    given_proofs = [to_bytes(proof) for proof in proofs]
    arguments: dict[str, Any] = {
        "model_id": checked_model_id(model_id),
        "options": _given(options) | strictness(strict, allow),
        "proofs": [len(proof) for proof in given_proofs],
    }
    downloader = server if isinstance(server, Downloader) else Downloader(server, api_key)
    store = checkpoints if isinstance(checkpoints, CheckpointStore) else CheckpointStore(checkpoints)
    evidence = _Evidence(files, given_proofs, store, downloader, timeout)
    verified = evidence.supply(arguments, _bodies(request, response))["verified"]
    for choice in verified["choices"]:
        choice["checkpoint"] = evidence.held.get(choice["checkpoint"])
    return VerifiedResponse(**verified | {"choices": [VerifiedChoice(**_with_message(choice)) for choice in verified["choices"]]})


def draw_response(
    request: bytes, response: bytes, model_id: str, draw: dict[str, Any], options: dict[str, Any]
) -> dict[str, Any]:
    """Check a response's receipt with the options of `verify_response`, draw it, and return the verifier's `sampled`."""
    names = ("sent_at", "raw", "api", "stored_items", "log_key", "default_sampling", "compressed", "unfinished", "max_bytes")
    checks = _given({name: options.get(name, ...) for name in names}) | strictness(options["strict"], options.get("allow", ()))
    evidence = _Evidence(
        options.get("files"), [], CheckpointStore(()), options["server"], options.get("timeout", _DEFAULT_TIMEOUT)
    )
    arguments = {"model_id": model_id, "options": checks, "proofs": [], "sample": draw}
    sampled: dict[str, Any] = evidence.supply(arguments, [request, response])["sampled"]
    return sampled | ({"receipt": _read_receipt(sampled["receipt"])} if "receipt" in sampled else {})


@dataclass
class _Evidence:
    """The sources of the files and checkpoints that the verifier asks for."""

    files: Files | None
    proofs: list[bytes]
    store: CheckpointStore
    downloader: Downloader
    timeout: float
    held: dict[str, Checkpoint] = field(default_factory=dict)
    """The verifier gets only the checkpoints that it has asked for or returned."""

    def supply(self, arguments: dict[str, Any], bodies: list[bytes]) -> dict[str, Any]:
        """Call the verifier until it needs nothing more, and return its result."""
        names = ("registered.obr", "sentence.json", "classifier.json", *MODEL_FILES)
        contents: dict[str, Bytes] = {**read_files({} if self.files is None else self.files, names)}
        deadline = None
        while True:
            arguments["files"] = [{"name": name, "bytes": len(content)} for name, content in contents.items()]
            arguments["checkpoints"] = [{"id": each.id, "data": each.data.hex()} for each in self.held.values()]
            joined = b"".join([*contents.values(), *self.proofs])
            try:
                result = call(TEXT_MODULE, "obelysk_verify_response", to_json(arguments), *bodies, joined)
            except NeedsCheckpoint as needs:
                if self._look_up(needs.id):
                    continue
                raise
            for checkpoint in map(read_checkpoint, result.get("checkpoints", [])):
                self.held[checkpoint.id] = checkpoint
                self.store.add(checkpoint)
            if "unavailable" in result:
                raise RequestFailed(result["unavailable"])
            if "not_proved" in result:
                raise NotProved(**result["not_proved"])
            if "downloads" not in result:
                return result
            # The timeout is the server's, so it starts after the first call, which may compile the module.
            deadline = deadline or Deadline(self.timeout)
            for file in result["downloads"]:
                contents.pop(file["discard"], None)
                if self._look_up(file["checkpoint"]):
                    continue
                deadline.follow(file)
                try:
                    contents[file["name"]] = self.downloader.get(file, deadline.time)
                except RequestFailed as error:
                    deadline.explain(error)
                    raise

    def _look_up(self, checkpoint_id: str | None) -> bool:
        if checkpoint_id and checkpoint_id not in self.held and (checkpoint := self.store.get(checkpoint_id)):
            self.held[checkpoint_id] = checkpoint
            return True
        return False


def verify_receipt(
    request: Mapping[str, Any] | str | Bytes,
    response: object,
    log_key: str,
    *,
    model_id: str | EllipsisType = ...,
    sent_at: float | EllipsisType = ...,
    strict: bool = True,
    allow: Iterable[str] = (),
    raw: bool = False,
    default_sampling: Mapping[str, Any] | EllipsisType = ...,
    api: str | EllipsisType = ...,
    stored_items: Mapping[str, str] | EllipsisType = ...,
) -> VerifiedReceipt:
    """Verify that the server with this `log_key` has signed `response` as its answer to `request`.

    This is immediate and downloads nothing, but it does not show that the model gave the answer. The arguments and exceptions
    are those of `verify_response`.
    """
    options = _given({"log_key": log_key, "sent_at": sent_at, "raw": raw, "default_sampling": default_sampling})
    options |= _given({"api": api, "stored_items": stored_items}) | strictness(strict, allow)
    arguments = {"options": options} | ({} if model_id is ... else {"model_id": checked_model_id(model_id)})
    return _read_receipt(call(TEXT_MODULE, "obelysk_verify_receipt", to_json(arguments), *_bodies(request, response))["verified"])


def _read_receipt(verified: Any) -> VerifiedReceipt:
    return VerifiedReceipt(**verified | {"choices": [SignedChoice(**_with_message(choice)) for choice in verified["choices"]]})


def _given(options: dict[str, Any]) -> dict[str, Any]:
    """Leave out omitted options. None is passed on, and the verifier refuses it."""
    return {name: value for name, value in options.items() if value is not ...}


def _with_message(choice: dict[str, Any]) -> dict[str, Any]:
    message = choice["message"]
    return choice | {"message": Message(**message | {"tool_calls": [ToolCall(**each) for each in message["tool_calls"]]})}


def _bodies(request: object, response: object) -> list[bytes]:
    return [to_json(_request_fields(request) if isinstance(request, Mapping) else request), to_json(response)]


def _request_fields(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that OpenAI's client sends for these arguments."""
    fields = {name: value for name, value in arguments.items() if name not in _TRANSPORT_ARGUMENTS}
    if "input" in fields and isinstance(tools := fields.get("tools"), list | tuple):
        fields["tools"] = [_responses_tool(tool) for tool in tools]
    fields |= arguments.get("extra_body") or {}
    if isinstance(model := fields.get("response_format"), type):
        fields["response_format"] = {"type": "json_schema", "json_schema": _named_schema(model)}
    if isinstance(model := fields.pop("text_format", None), type):
        fields["text"] = {**(fields.get("text") or {}), "format": {"type": "json_schema", **_named_schema(model)}}
    return {name: value for name, value in fields.items() if type(value).__name__ not in _OMITTED_TYPES}


def _named_schema(model: type) -> dict[str, Any]:
    """Return the schema that OpenAI's `parse` methods send for a Pydantic model."""
    function = importlib.import_module("openai").pydantic_function_tool(model)["function"]
    return {"name": function["name"], "schema": function["parameters"], "strict": True}


def _responses_tool(tool: Any) -> object:
    """Convert the result of `pydantic_function_tool`, which has the form for chats, as `responses.parse` does."""
    function = tool.get("function") if isinstance(tool, Mapping) else None
    if isinstance(function, Mapping) and type(function).__name__ == "PydanticFunctionTool":
        return {"type": "function", "description": None, **function}
    return tool
