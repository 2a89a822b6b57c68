"""Builds the circuit of a span from those of its segments."""

from ..constraints.circuit import Circuit
from ..constraints.shortening import shorten
from ..inputs.model import Model
from ..inputs.rows import Rows
from ..inputs.segments import Kind, Span
from .embedding import add_embedding
from .head import add_head
from .layer import add_layer


def build_circuit(model: Model, rows: Rows, span: Span) -> Circuit:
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
