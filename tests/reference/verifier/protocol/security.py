"""The security level of a proof, which is that of its weakest challenge."""

from math import floor, log2

from ..inputs.header import CHAINED_MODE
from ..inputs.registration import Registration
from ..outcomes import require
from ..primitives.field import P
from ..primitives.integers import lg
from .proof import Proof, SpanProof

FIELD_BITS = 4 * log2(P)
MIN_SECURITY_BITS = 96


def seed_bits(registration: Registration, span: SpanProof) -> int:
    """Returns the grinding that a span needs before the seed."""
    bits = registration.security.seed_bits
    return min(40, bits + span.layout.tree_depth) if registration.stretched else bits


def check_security_level(registration: Registration, proof: Proof) -> float:
    security = registration.security
    word_length = 1 << registration.model.word_log
    rate = 1 / (1 << registration.model.inverse_rate_log)
    queries = security.query_bits - security.queries * log2((1 + rate) / 2)
    levels = [queries]

    for span in proof.spans:
        lookups = FIELD_BITS - log2(6) - span.layout.tree_depth
        if proof.header.mode == CHAINED_MODE and security.fold_bits < security.seed_bits:
            # Another nonce in the span before redraws alpha and beta more cheaply than another seed.
            lookups += security.fold_bits
            require(lookups >= floor(queries), "mode 0 would lower the security level")
        else:
            lookups += seed_bits(registration, span)
        degree = max(span.layout.rho_length, len(span.circuit.products), span.circuit.final_items)
        levels += [lookups, 128 if registration.stretched else FIELD_BITS - log2(degree)]

    oracles = 2 * sum(len(span.segments) for span in proof.spans)
    if proof.header.link:
        # A layer may have two states and a histogram.
        oracles += 3 * len(registration.model.layers)
    bad_thetas = word_length + 5 if registration.stretched else (word_length + 1) * lg(oracles)
    levels.append(FIELD_BITS - log2(bad_thetas) + security.fold_bits)

    level = min(levels)
    require(level >= MIN_SECURITY_BITS, f"the proof has only {level:.1f} bits of security")
    return level
