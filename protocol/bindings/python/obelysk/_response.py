"""Verifies a whole API response. This module converts arguments and downloads what the library asks for."""

import importlib
import json
import os
import time
import urllib.parse
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import EllipsisType
from typing import Any

from ._client import NotProved, RequestFailed
from ._download import download
from ._verifier import MODEL_FILES, Bytes, Files, _bytes, _call, _model_id_digits, _read_files

_TRANSPORT_ARGUMENTS = ("extra_body", "extra_headers", "extra_query", "timeout")
"""The arguments of OpenAI's `create` methods that are not fields of the request."""
_OMITTED_TYPES = ("NotGiven", "Omit")
"""The types with which OpenAI's client marks an argument as absent."""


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
    timeout: float = 600,
    max_bytes: int | EllipsisType = ...,
) -> VerifiedResponse:
    """Verify that the model with this id gives `response` to `request`. Never take the id from the server.

    `request` has the arguments that you gave to OpenAI's client, and `response` is its result, or the list of a stream's
    chunks. Both can also be the HTTP bodies.

    Proofs and the model's files come from `server`: that client, or a base URL with its `api_key`. The default is
    OPENAI_BASE_URL with OPENAI_API_KEY. `files`, a model's folder or its contents by name, and `proofs` replace downloads.
    `timeout` limits the seconds for proving and downloading, and `max_bytes` the size of all downloads (256 MiB).

    `tolerance` accepts tokens within this gap, in nats, of the model's own choice. `sent_at` is the Unix time of the request,
    which bounds the date in a chat template. `unfinished` accepts the beginning of a stream. `weights_checked` states that a
    party that you trust ran `obelysk model check --source`.

    Raises Rejected with the reason. RequestFailed and NotProved mean that the response could not be checked, and TypeError
    and ValueError that an argument is invalid.
    """
    options = {
        "tolerance": tolerance,
        "sent_at": sent_at,
        "unfinished": unfinished,
        "weights_checked": weights_checked,
        "max_bytes": max_bytes,
    }
    given_proofs = [_bytes(proof) for proof in proofs]
    call = {
        "model_id": _model_id_digits(model_id),
        "options": {name: value for name, value in options.items() if value is not ...},
        "proofs": [len(proof) for proof in given_proofs],
    }
    bodies = [_body(_request_fields(request) if isinstance(request, Mapping) else request), _body(response)]
    names = ("registered.obr", "sentence.json", "classifier.json", *MODEL_FILES)
    contents: dict[str, Bytes] = {**_read_files({} if files is None else files, names)}
    deadline = time.monotonic() + timeout
    while True:
        listing = [{"name": name, "bytes": len(content)} for name, content in contents.items()]
        joined = b"".join([*contents.values(), *given_proofs])
        result = _call("obelysk_verify_response", _body({**call, "files": listing}), *bodies, joined)
        if verified := result.get("verified"):
            return VerifiedResponse(**verified | {"choices": [VerifiedChoice(**choice) for choice in verified["choices"]]})
        if "unavailable" in result:
            raise RequestFailed(result["unavailable"])
        if "not_proved" in result:
            raise NotProved(**result["not_proved"])
        base_url, key = _address(server, api_key)
        for file in result["downloads"]:
            time.sleep(file["delay_s"])
            until = min(deadline, time.monotonic() + file["timeout_s"])
            contents[file["name"]] = download(file["method"], f"{base_url}/{file['path']}", key, file["max_bytes"], until)


def _address(server: object, api_key: str | None) -> tuple[str, str | None]:
    """Return the base URL and the API key. The environment's key goes only to the environment's server."""
    if server is None:
        url, key = os.environ.get("OPENAI_BASE_URL", ""), os.environ.get("OPENAI_API_KEY")
    else:
        url, key = str(getattr(server, "base_url", server)), getattr(server, "api_key", None)
    if urllib.parse.urlsplit(url).scheme not in ("http", "https"):
        raise ValueError("files must be downloaded: give your OpenAI client or its base URL as server")
    return url.rstrip("/"), api_key or key


def _request_fields(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that OpenAI's client sends for these arguments."""
    fields = {name: value for name, value in arguments.items() if name not in _TRANSPORT_ARGUMENTS}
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


def _body(value: object) -> bytes:
    if isinstance(value, Bytes):
        return bytes(value)
    return (value if isinstance(value, str) else json.dumps(value, default=_plain)).encode()


def _plain(value: Any) -> object:
    """Convert an object of OpenAI's client to the JSON that it was read from."""
    if hasattr(value, "model_dump"):
        # Pydantic 2 warns about the type of `parsed`, and Pydantic 1 has no such option.
        quiet = {"warnings": False} if hasattr(value, "__pydantic_serializer__") else {}
        return value.model_dump(mode="json", by_alias=True, exclude_unset=True, **quiet)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Iterable):
        return list(value)
    raise TypeError(f"{type(value).__name__} is not JSON: for an asynchronous stream, give the list of its chunks")
