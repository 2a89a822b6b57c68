"""Attention weights, from scores and a normaliser that two inequalities determine."""

import numpy as np

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Public, Sent
from ..constraints.interval import signed, unsigned
from ..constraints.items import HALVES, RHO, Evaluation
from ..inputs.model import Layer
from ..inputs.rows import Rows
from ..tables import lookup
from .soft_cap import capped


def attention_masks(rows: Rows, t: int, window: int, eta: int) -> dict[int, Public]:
    """Returns the mask over (query, head, key) for each token block that block t meets."""
    within_block = np.arange(1 << rows.tau)
    first = np.array(rows.first_seen(t, window))[:, None, None]
    query = ((t << rows.tau) + within_block)[:, None, None]
    masks = {}
    for block in rows.blocks_met(t, window):
        key = (block << rows.tau) + within_block
        masks[block] = Public(((first <= key) & (key <= query)).astype(np.int64), rows.tau, eta, rows.tau)
    return masks


def exponential(over: Scope, mask: Public | int = 1, *, lean: bool) -> tuple[Column, Expression, Column, Column]:
    """Returns index, beyond, p and before. A lean layer has `before - p` in place of the column beyond."""
    if lean:
        index, weight, before = over.columns(3)
        over.lookup(lookup.lean_exp(), index, weight, before, mask=mask)
        return index, before - weight, weight, before
    index, beyond, weight, before = over.columns(4)
    over.lookup(lookup.exp(), index, beyond, weight, before, mask=mask)
    return index, beyond, weight, before


def softmax(
    circuit: Circuit, layer: Layer, head_set: int, scores: dict[int, Sent], masks: dict[int, Public], *, lean: bool
) -> dict[int, Column]:
    """Returns the weights of one head set and block of queries. All three maps go by the block of keys."""
    tau = circuit.tau
    eta = circuit.model.key_sets.log
    g = layer.score_shift
    per_query = circuit.over(tau + eta)
    per_pair = circuit.over(2 * tau + eta)
    query = RHO[: tau + eta]
    over_table = lookup.lean_over(g) if lean else lookup.over(g)

    circuit.declare(lookup.lean_exp() if lean else lookup.exp())
    circuit.declare(over_table)
    normaliser = per_query.column(unsigned(16)) + 2**16 * per_query.column(signed(14 - g))
    weights = {}
    sum_at = []
    sum_before = []
    for block, mask in masks.items():
        index, beyond, weight, before = exponential(per_pair, mask, lean=lean)
        score = capped(per_pair, scores[block], layer.features.score_cap)
        per_pair.lookup(over_table, ((normaliser - index) << g) - score, beyond, mask=mask)
        if not mask.values.all():
            per_pair.zero((1 - mask) * weight)
            per_pair.zero((1 - mask) * before)
        weights[block] = weight
        # An extension at (1/2, ..., 1/2) is the mean over those variables.
        sum_at.append(Evaluation([weight], query + HALVES, 1 << tau))
        sum_before.append(Evaluation([before], query + HALVES, 1 << tau))

    if layer.features.sinks is not None:
        sink = Public(layer.features.sinks[None, head_set << eta : (head_set + 1) << eta], tau, eta)
        index, beyond, weight, before = exponential(per_query, lean=lean)
        per_query.lookup(over_table, (normaliser - index - sink) << g, beyond)
        sum_at.append(Evaluation([weight], query))
        sum_before.append(Evaluation([before], query))

    if lean:
        far = per_query.column(unsigned(13))
        sum_before.append(Evaluation([far], query, -lookup.FAR_MARK))

    # The weights sum to at most 2^15, and would sum to more if the normaliser were smaller by one.
    below = per_query.column(unsigned(16))
    circuit.relate([*sum_at, Evaluation([below], query)], 2**15)
    above = per_query.column(unsigned(16))
    circuit.relate([*sum_before, Evaluation([above], query, -1)], 2**15 + 1)
    return weights
