"""Verifies Obelysk proofs of LLM inference.

>>> verified = obelysk.verify_response(request, response, model_id, server=client)
>>> accepted = obelysk.verify(Path("p.obk").read_bytes(), Path("registered.obr").read_bytes())
"""

from ._client import Client, NotProved, RequestFailed
from ._response import VerifiedChoice, VerifiedResponse, verify_response
from ._verifier import (
    MODEL_FILES,
    Accepted,
    Header,
    Rejected,
    Sampling,
    Score,
    Sequence,
    Texts,
    TokenLogprob,
    TokenScore,
    inspect,
    model_id,
    verify,
)

__all__ = [
    "MODEL_FILES",
    "Accepted",
    "Client",
    "Header",
    "NotProved",
    "Rejected",
    "RequestFailed",
    "Sampling",
    "Score",
    "Sequence",
    "Texts",
    "TokenLogprob",
    "TokenScore",
    "VerifiedChoice",
    "VerifiedResponse",
    "inspect",
    "model_id",
    "verify",
    "verify_response",
]
