"""Step 3 of a span: one sumcheck reduces the batch to a value of each column, at r."""

from functools import cache

from ..constraints.expression import Column, Operand, Public
from ..outcomes import require
from ..primitives.field import ZERO, Felt, Felts, product, total
from ..primitives.multilinear import eq, eq_index, integer_extension
from ..primitives.sumcheck import next_claim
from ..primitives.transcript import Transcript
from .batch import Batch
from .parameters import OpeningParameters
from .proof import FinalMessages


def check_final_sumcheck(
    transcript: Transcript, columns: list[Column], sent: FinalMessages, batch: Batch, parameters: OpeningParameters
) -> Felts:
    """Returns r. The opening must still check the columns' values there."""
    h = parameters.row_log
    rounds = len(sent.rounds)

    def absorb_columns(variables: int) -> None:
        values = (sent.column_values[column.index] for column in columns if column.variables == variables)
        transcript.absorb_felts("final.columns", values)

    claim = ZERO - batch.known
    r: Felts = ()
    for j in range(h + len(sent.nonces)):
        if j < rounds:
            transcript.absorb_felts("final.round", sent.rounds[j])
        # A column's value is fixed as soon as its point is, before the coordinates that combine it with others.
        absorb_columns(j)
        if j >= h:
            transcript.grind(parameters.fold_bits, sent.nonces[j - h])
        r += (transcript.draw("final.r"),)
        if j < rounds:
            claim = next_claim(claim, sent.rounds[j], r[j])
    absorb_columns(len(r))
    require(claim == summand(batch, sent.column_values, r[:rounds]), "the final sumcheck fails")
    return r


def summand(batch: Batch, column_values: Felts, r: Felts) -> Felt:
    @cache
    def value(factor: Operand) -> Felt:
        if isinstance(factor, Public):
            return integer_extension(factor.values, r[: factor.variables])
        assert isinstance(factor, Column), "no circuit multiplies a sum"
        return column_values[factor.index]

    result = ZERO
    for point, terms in batch.terms.items():
        kernel = eq(batch.bindings.point(point), r[: len(point)]) * eq_index(0, r[len(point) :])
        result += kernel * total(product(map(value, term.factors), term.coefficient) for term in terms)
    return result
