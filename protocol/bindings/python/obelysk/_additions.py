"""Chooses the fields that a recorder adds to a request, and writes them into its body. `npm/index.js` has the same rules."""

import json
import re
import secrets
from typing import Any

_LEVELS = ("0.2.2",)
"""The values of `oldest_verifier` that a recorder may name, the highest first. Only these get a server's default sampling."""
_SEED_BITS = 53
_NONCE_BYTES = 16
_MIN_TEMPERATURE = 0.0005
"""A server rounds the temperature to thousandths, and 0 is greedy."""
_RANDOM_SEED = -1
"""With this seed, a client of llama.cpp asks for a random one."""
_JSON_TOKEN = re.compile(r'(?P<text>"[^"\\]*(?:\\.[^"\\]*)*")(?:\s*:\s*(?P<unset>null|-[\d.eE+-]+))?|[][{}]')

Fields = dict[str, Any]


def read_object(body: bytes) -> Fields:
    """Return the fields of a JSON object, or none if the body is something else."""
    try:
        return _object(json.loads(body.decode()))
    except (ValueError, RecursionError):
        return {}


def find_offer(listing: Fields, name: str) -> Fields:
    """Return what a server's list of models says about the model with this name, or with this `obk:ID`."""
    models = listing.get("data")
    for model in map(_object, models if isinstance(models, list) else []):
        offer = _object(model.get("obelysk"))
        if name == model.get("id") or name.lower() == f"obk:{offer.get('model_id')}":
            return offer
    return {}


def level_fields(request: Fields, offer: Fields) -> Fields:
    """Return the highest level that both sides know, unless the request names one."""
    offered = offer.get("verifier_levels")
    if request.get("oldest_verifier") is not None or not isinstance(offered, list):
        return {}
    return next(({"oldest_verifier": level} for level in _LEVELS if level in offered), {})


def continuation_fields(request: Fields, offer: Fields) -> Fields:
    """Return the field that announces checkpoints, unless the request has it. Earlier servers would report it as ignored."""
    is_open = request.get("continued_proofs") is None
    return {"continued_proofs": True} if is_open and offer.get("continued_proofs") is True else {}


def sample_fields(request: Fields, offer: Fields) -> Fields:
    """Return the field without which a server may prove, and bill, every answer of a sample."""
    return {"prove": False} if request.get("prove") is None and "verifier_levels" in offer else {}


def salt_fields(request: Fields, offer: Fields, salt: str) -> Fields:
    """Return the field that makes a recorder's requests one user's. Only servers that mention continued proofs know it."""
    return {"cache_salt": salt} if request.get("cache_salt") is None and "continued_proofs" in offer else {}


def needs_seed(request: Fields, offer: Fields) -> bool:
    """Return whether the server would choose a seed. It reports that of a greedy request as ignored, which is a warning."""
    given = {name: value for name, value in request.items() if value is not None}
    if given.get("seed", _RANDOM_SEED) != _RANDOM_SEED or "seed_key" in given or "seed_nonce" in given:
        return False
    has_defaults = "temperature" not in given and given.get("oldest_verifier") in _LEVELS
    sampling = (_object(offer.get("default_sampling")) if has_defaults else {}) | given
    temperature = sampling.get("temperature")
    if not isinstance(temperature, int | float) or temperature < _MIN_TEMPERATURE:
        return False
    # Either value leaves only the likeliest token. A model that the server never samples from has no key.
    return sampling.get("top_k") != 1 and sampling.get("top_p") != 0 and offer.get("seed_key", ...) is not None


def seed_fields(offer: Fields) -> Fields:
    """Return a random seed, or a nonce for a model with hidden weights, whose server would replace a seed."""
    if offer.get("accepts_raw_seed") is False and isinstance(key := offer.get("seed_key"), str):
        return {"seed_key": key, "seed_nonce": secrets.token_hex(_NONCE_BYTES)}
    return {"seed": secrets.randbits(_SEED_BITS)}


def with_fields(body: bytes, fields: Fields) -> bytes:
    """Set fields that a JSON object lacks or leaves unset. Writing it anew could change the numbers in its schemas."""
    missing = dict(fields)
    depth = 0

    def rewrite(token: re.Match[str]) -> str:
        nonlocal depth
        depth += (token[0] in "[{") - (token[0] in "]}")
        if depth == 0:
            return "".join(f",{json.dumps(name)}:{json.dumps(value)}" for name, value in missing.items()) + token[0]
        if depth == 1 and token["unset"] and (name := json.loads(token["text"])) in fields:
            missing.pop(name, None)
            return token[0].removesuffix(token["unset"]) + json.dumps(fields[name])
        return token[0]

    return _JSON_TOKEN.sub(rewrite, body.decode()).encode()


def _object(value: object) -> Fields:
    return value if isinstance(value, dict) else {}
