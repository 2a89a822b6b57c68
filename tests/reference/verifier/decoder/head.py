"""The head: every logit lies a non-negative gap below the best one, and the target's gap is 0."""

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Public, Sent, Total
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Matrix, Select
from ..inputs.model import Model
from ..inputs.rows import CheckedRow, Rows
from ..primitives.integers import Array, lg
from ..tables import lookup
from ..tables.noise import MAX_NOISE, noise
from .boundary import receive
from .soft_cap import capped
from .weights import bias, claim_input, times


def add_head(circuit: Circuit, rows: Rows) -> None:
    model = circuit.model
    matrices = circuit.matrix_blocks(model.width, model.logit_blocks)
    received = receive(circuit, rows)
    sources = [select_sources(block, rows.tau) for block in rows.checked_blocks]
    point = KAPPA[: rows.tau] + RHO[circuit.tau :]
    source_blocks = sorted({t for selections in sources for t in selections})
    norms = {t: [circuit.claim([u], point) for u in received[t].norm] for t in source_blocks}

    over = circuit.over(circuit.tau + model.stream_blocks.log)
    for block, selections in zip(rows.checked_blocks, sources, strict=True):
        selected = over.columns(model.stream_blocks.count)
        for i, y in enumerate(selected):
            over.zero(y - Total(circuit.product(rows.tau, selection, norms[t][i]) for t, selection in selections.items()))
        choose_targets(circuit, block, claim_input(circuit, selected), matrices)


def select_sources(block: list[CheckedRow], tau: int) -> dict[int, Select]:
    """Returns, for each token block with a source, the selection that copies its rows to their checked rows."""
    selections: dict[int, Select] = {}
    for r, row in enumerate(block):
        if row.source:
            t, within_block = divmod(row.source.row, 1 << tau)
            selections.setdefault(t, Select(RHO[: lg(len(block))], [])).pairs.append((r, within_block))
    return selections


def choose_targets(circuit: Circuit, block: list[CheckedRow], norm: Sent, matrices: list[Matrix]) -> None:
    model = circuit.model
    log = model.logit_blocks.log
    per_row = circuit.over(circuit.tau)
    per_logit = circuit.over(circuit.tau + log)
    soft_cap = model.layers[-1].features.logit_cap if model.layers else None
    adjustments = np.array([logit_adjustments(model, row) for row in block])

    best = per_row.column(unsigned(16)) + 2**16 * per_row.column(signed(14))
    if any(row.source and row.source.sequence.sampling for row in block):
        best += MAX_NOISE
    lows = []
    highs = []
    for i, matrix in enumerate(matrices):
        low = per_logit.column(unsigned(16))
        high = per_logit.column()
        per_logit.lookup(lookup.gap(), 2**14 - 1 - high)
        logit = capped(per_logit, times(circuit, norm, matrix) + bias(circuit, model.head_biases, i, matrix.outputs), soft_cap)
        adjustment = Public(adjustments[:, i << log : (i + 1) << log], circuit.tau, log)
        per_logit.zero(best - logit - adjustment - low - 2**16 * high)
        lows.append(low)
        highs.append(high)

    targets = Select(RHO[: circuit.tau], [(r, r + (row.target << circuit.tau)) for r, row in enumerate(block)])
    variables = per_logit.variables + lg(len(matrices))
    low_gap = circuit.product(variables, targets, circuit.claim(lows, KAPPA))
    high_gap = circuit.product(variables, targets, circuit.claim(highs, KAPPA))
    circuit.relate([], low_gap + 2**16 * high_gap)


def logit_adjustments(model: Model, row: CheckedRow) -> Array:
    """Returns the public addends that give ties to the smaller index, rule out padding tokens, and sample."""
    values = np.zeros(model.logit_blocks.count << model.logit_blocks.log, dtype=np.int64)
    values[: row.target] += 1
    values[model.vocabulary :] -= 2**29
    if row.source and (sampling := row.source.sequence.sampling):
        values[: model.vocabulary] += noise(model, sampling, row.source.sequence.prompt, row.source.position)
    return values
