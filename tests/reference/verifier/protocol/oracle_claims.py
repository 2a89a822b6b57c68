"""Step 4 of a span: its weight claims and column values become one claim on each of its oracles."""

from collections.abc import Callable
from dataclasses import dataclass

from ..constraints.items import KAPPA, RHO
from ..continued.state import batch_columns
from ..indexed_scores.oracle import batch_planes
from ..inputs.registration import Registration
from ..primitives.field import ZERO, Felt, Felts, dot
from ..primitives.integers import lg
from ..primitives.multilinear import eq, eq_index, eq_table, extension
from ..primitives.sumcheck import GrindingRound, Sumcheck
from ..primitives.transcript import Transcript
from .bindings import Bindings
from .parameters import parameters_of
from .proof import GroupProof, SpanProof
from .tree import TreeClaim


@dataclass(frozen=True)
class OracleClaim:
    """This combination of an oracle's rows has the inner product `value` with a kernel, given by its extension."""

    row_coefficients: Felts
    kernel: Callable[[Felts], Felt]
    value: Felt


@dataclass(frozen=True)
class TileClaim:
    """The tiles of an oracle, each evaluated at `point` and multiplied by its coefficient, add up to `value`."""

    root: bytes
    rows: int
    coefficients: list[Felt]  # Omega
    point: Felts
    value: Felt

    def absorb(self, transcript: Transcript) -> None:
        transcript.absorb_digest("root", self.root)
        transcript.absorb_u64("rows", self.rows)
        transcript.absorb_felts("tiles", self.coefficients)
        transcript.absorb_felts("tile point", self.point)
        transcript.absorb_felts("value", [self.value])

    def combine_rows(self, transcript: Transcript, rounds: list[GrindingRound], fold_bits: int) -> OracleClaim:
        sumcheck = Sumcheck(transcript, "opening/row", "opening/beta", self.value)
        for sent in rounds:
            sumcheck.round_with_grinding(sent, fold_bits)
        xi = sumcheck.point
        e = len(self.point)

        def kernel(zeta: Felts) -> Felt:
            return eq(self.point, zeta[:e]) * extension(self.coefficients, zeta[e:] + xi)

        return OracleClaim(eq_table(xi)[: self.rows], kernel, sumcheck.claim)


def claim_stack(transcript: Transcript, root: bytes, rows: int, row_log: int, point: Felts, value: Felt) -> OracleClaim:
    """Absorbs the claim that an oracle of stacked columns has this extension at the point."""
    transcript.absorb_digest("root", root)
    transcript.absorb_u64("rows", rows)
    transcript.absorb_felts("point", point)
    transcript.absorb_felts("value", [value])
    return OracleClaim(eq_table(point[row_log:])[:rows], lambda zeta: eq(point[:row_log], zeta), value)


def claim_oracles(
    transcript: Transcript,
    registration: Registration,
    group: GroupProof,
    span: SpanProof,
    bindings: Bindings,
    r: Felts,
    histogram_leaves: TreeClaim | None,
) -> list[OracleClaim]:
    model = registration.model
    layout = span.layout
    gamma = transcript.draw_point("gamma", lg(len(span.weight_claims)))
    weight_value = extension(span.weight_claims, gamma)
    tiles = tile_coefficients(span, bindings, gamma)
    tile_point = bindings.point(KAPPA[: model.tile_inputs_log] + RHO[span.circuit.tau :][: model.tile_outputs_log])
    stack_value = dot(layout.values.places(r), span.final.column_values)
    weights = TileClaim(group.weight_root, layout.weight_rows, tiles, tile_point, weight_value)
    further = [
        TileClaim(state.tree.root, state.rows, *batch_columns(transcript, model, state, span.final.column_values, r))
        for state in span.states
    ]
    if (histogram := span.histogram) and histogram_leaves:
        further.append(TileClaim(histogram.root, histogram.rows, *batch_planes(histogram, histogram_leaves, model.row_log)))

    transcript.absorb_words("opening", parameters_of(registration).encode(2 + len(further)))
    weights.absorb(transcript)
    values = claim_stack(transcript, group.value_root, layout.value_rows, model.row_log, r, stack_value)
    for claim in further:
        claim.absorb(transcript)

    fold_bits = registration.security.fold_bits
    claims = [weights.combine_rows(transcript, span.row_rounds, fold_bits), values]
    for claim, rounds in zip(further, span.further_row_rounds, strict=True):
        claims.append(claim.combine_rows(transcript, rounds, fold_bits))
    return claims


def tile_coefficients(span: SpanProof, bindings: Bindings, gamma: Felts) -> list[Felt]:
    """Returns Omega: the weight of each slot's tile in the batched weight claims."""
    model = span.circuit.model
    input_point = KAPPA[model.tile_inputs_log :]
    output_point = RHO[span.circuit.tau + model.tile_outputs_log :]
    coefficients = []
    for i, matrix in enumerate(span.circuit.matrices):
        inputs = matrix.inputs >> model.tile_inputs_log
        outputs = matrix.outputs >> model.tile_outputs_log
        by_input = eq_table(bindings.point(input_point[: lg(inputs)]))[:inputs]
        by_output = eq_table(bindings.point(output_point[: lg(outputs)]))[:outputs]
        weight = eq_index(i, gamma)
        coefficients += [weight * output_weight * input_weight for output_weight in by_output for input_weight in by_input]
    return coefficients + [ZERO] * (-len(coefficients) % model.slots_per_row)
