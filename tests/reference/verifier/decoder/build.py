"""Builds the circuit of a span from those of its segments."""

import pickle
from dataclasses import dataclass, field
from functools import lru_cache

from ..constraints.circuit import Circuit
from ..constraints.shortening import shorten
from ..inputs.model import Model
from ..inputs.rows import Rows
from ..inputs.segments import Kind, Span
from .embedding import add_embedding
from .head import add_head
from .layer import add_layer


@dataclass(frozen=True)
class CacheKey:
    """All inputs of a circuit. They contain lists and arrays, so they are compared in pickled form."""

    pickled: bytes
    inputs: tuple[Model, Rows, Span] = field(compare=False)


def build_circuit(model: Model, rows: Rows, span: Span) -> Circuit:
    """Returns a shared circuit, which must not be changed."""
    inputs = model, rows, span
    return cached_circuit(CacheKey(pickle.dumps(inputs), inputs))


# Building takes most of the time, and tests damage one proof in many ways that leave its circuits the same.
@lru_cache(maxsize=16)
def cached_circuit(key: CacheKey) -> Circuit:
    model, rows, span = key.inputs
    circuit = Circuit(model, rows.checked_tau if span[0].kind is Kind.HEAD else rows.tau, merged=len(span) > 1)
    for segment in span:
        circuit.start_segment()
        match segment.kind:
            case Kind.EMBEDDING:
                add_embedding(circuit, rows)
            case Kind.LAYER:
                add_layer(circuit, rows, segment)
            case Kind.HEAD:
                add_head(circuit, rows)
        if rows.sigma < rows.tau:
            shorten(circuit, rows)
        circuit.end_segment()
    circuit.finish()
    return circuit
