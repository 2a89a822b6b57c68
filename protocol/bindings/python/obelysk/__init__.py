"""Verifies Obelysk proofs of LLM inference.

>>> verified = obelysk.verify_response(request, response, model_id, server=client)
>>> accepted = obelysk.verify(Path("p.obk").read_bytes(), Path("registered.obr").read_bytes())
"""

from ._checkpoints import Checkpoint
from ._client import Client, NotProved, RequestFailed
from ._library import NeedsCheckpoint, Rejected
from ._recorder import Recorder
from ._response import (
    Message,
    SignedChoice,
    ToolCall,
    VerifiedChoice,
    VerifiedReceipt,
    VerifiedResponse,
    verify_receipt,
    verify_response,
)
from ._sample import SampleReport
from ._sample_store import RecordedExchange
from ._verifier import (
    MODEL_FILES,
    Accepted,
    Header,
    KnownModel,
    Sampling,
    Score,
    Sequence,
    Texts,
    TokenLogprob,
    TokenScore,
    inspect,
    known_models,
    model_id,
    verify,
)

__all__ = [
    "MODEL_FILES",
    "Accepted",
    "Checkpoint",
    "Client",
    "Header",
    "KnownModel",
    "Message",
    "NeedsCheckpoint",
    "NotProved",
    "RecordedExchange",
    "Recorder",
    "Rejected",
    "RequestFailed",
    "SampleReport",
    "Sampling",
    "Score",
    "Sequence",
    "SignedChoice",
    "Texts",
    "TokenLogprob",
    "TokenScore",
    "ToolCall",
    "VerifiedChoice",
    "VerifiedReceipt",
    "VerifiedResponse",
    "inspect",
    "known_models",
    "model_id",
    "verify",
    "verify_receipt",
    "verify_response",
]
