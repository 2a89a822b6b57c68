"""The four steps of a span, in its own fork of the transcript."""

from dataclasses import dataclass

from ..indexed_scores.histogram import check_histogram
from ..inputs.registration import Registration
from ..primitives.field import Felts
from ..primitives.transcript import Transcript
from .batch import Batch
from .bindings import Bindings
from .final_sumcheck import check_final_sumcheck
from .lookups import check_lookup_tree
from .oracle_claims import OracleClaim, claim_oracles
from .parameters import parameters_of
from .products import check_products
from .proof import GroupProof, SpanProof


@dataclass(frozen=True)
class Boundary:
    point: Felts = ()
    values: Felts = ()


def check_span(
    fork: Transcript, registration: Registration, group: GroupProof, span: SpanProof, boundaries: dict[int, Boundary]
) -> list[OracleClaim]:
    """Returns the claims on weights, values and any states and histogram, which the group's opening must still prove."""
    incoming = boundaries[span.segments[0].index - 1]
    outgoing = boundaries[span.segments[-1].index]
    bindings = Bindings(
        lists={
            "accumulators": span.accumulators,
            "claims": span.claims,
            "weight claims": span.weight_claims,
            "in": incoming.values,
            "out": outgoing.values,
        },
        points={"z_in": incoming.point, "z_out": outgoing.point},
    )

    fork.absorb_felts("boundary.in", incoming.values)
    fork.absorb_felts("boundary.out", outgoing.values)
    leaves = check_lookup_tree(fork, span.tree)
    bindings.points["rho"] = leaves.point + fork.draw_point("rho.extend", span.layout.rho_length - span.layout.tree_depth)

    check_products(fork, span, bindings)

    scores = None
    if span.histogram:
        scores = check_histogram(fork, span.histogram, bindings, span.circuit.tau, registration.security.seed_bits)

    batch = Batch(span.circuit, bindings, leaves, fork.draw("final.lambda", degree=span.circuit.final_items))
    for weight, claim in scores.indices if scores else []:
        batch.add_indices(weight, claim)
    r = check_final_sumcheck(fork, span.circuit.columns, span.final, batch, parameters_of(registration))

    return claim_oracles(fork, registration, group, span, bindings, r, scores.leaves if scores else None)
