"""Step 2 of a span: one sumcheck reduces all accumulators to claims on their factors, at kappa."""

from ..constraints.expression import Sent
from ..constraints.items import KAPPA, Equal, Factor, Select
from ..outcomes import require
from ..primitives.field import Felt, dot, powers, product, total
from ..primitives.multilinear import eq, eq_index
from ..primitives.sumcheck import Sumcheck
from ..primitives.transcript import Transcript
from .bindings import Bindings
from .proof import SpanProof


def check_products(transcript: Transcript, span: SpanProof, bindings: Bindings) -> None:
    """Binds kappa. The final sumcheck must still check the claims, and the opening the weight claims."""
    count = len(span.accumulators)
    transcript.absorb_felts("product.accumulators", span.accumulators)
    batching = powers(transcript.draw("product.lambda", degree=count), count)
    sumcheck = Sumcheck(transcript, "product.round", "product.round", dot(batching, span.accumulators))
    for polynomial in span.product_rounds:
        sumcheck.round(polynomial)
    kappa = bindings.points["kappa"] = sumcheck.point

    def value(factor: Factor, variables: int) -> Felt:
        match factor:
            case Sent():
                return bindings.value(factor)
            case Equal():
                return eq(bindings.point(factor.left), bindings.point(factor.right))
            case Select():
                token = bindings.point(factor.token)
                summed = bindings.point(KAPPA[:variables])
                return total(eq_index(t, token) * eq_index(k, summed) for t, k in factor.pairs)

    # A product with fewer variables counts only where the others are 0.
    summands = (
        product(value(factor, item.variables) for factor in item.factors) * eq_index(0, kappa[item.variables :])
        for item in span.circuit.products
    )
    require(sumcheck.claim == dot(batching, summands), "the product sumcheck fails")
    transcript.absorb_felts("product.claims", span.claims)
    transcript.absorb_felts("product.weights", span.weight_claims)
