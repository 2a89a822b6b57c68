"""The head: every logit lies a non-negative gap below the best one, and the gaps of target and listed tokens are 0.

In a bounded row, each logit lies that gap below its own public bound instead, and the candidates' gaps are 0.
"""

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Public, Sent, Total
from ..constraints.interval import signed, unsigned
from ..constraints.items import HALVES, KAPPA, RHO, Evaluation, Matrix, Select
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
    mass = None
    if any(row.limb_sums for block in rows.checked_blocks for row in block):
        assert model.logit_fraction_bits is not None
        mass = lookup.mass_table(model.logit_fraction_bits)
        circuit.declare(mass)
    matrices = circuit.matrix_blocks(model.width, model.logit_blocks)
    received = receive(circuit, rows)
    sources = [select_sources(block, rows) for block in rows.checked_blocks]
    point = KAPPA[: rows.tau] + RHO[circuit.tau :]
    source_blocks = sorted({t for selections in sources for t in selections})
    norms = {t: [circuit.claim([u], point) for u in received[t].norm] for t in source_blocks}

    over = circuit.over(circuit.tau + model.stream_blocks.log)
    for index, (block, selections) in enumerate(zip(rows.checked_blocks, sources, strict=True)):
        selected = over.columns(model.stream_blocks.count)
        for i, y in enumerate(selected):
            over.zero(y - Total(circuit.product(rows.tau, selection, norms[t][i]) for t, selection in selections.items()))
        has_masks = any(row.mask for row in block) or (rows.padded and index == 0)
        choose_targets(circuit, block, claim_input(circuit, selected), matrices, mass, has_masks=has_masks)


def select_sources(block: list[CheckedRow], rows: Rows) -> dict[int, Select]:
    """Returns, for each token block with a source, the selection that copies its rows to their checked rows.

    In a padded statement, every token block has one.
    """
    selections = {t: Select(RHO[: lg(len(block))], []) for t in range(len(rows.blocks)) if rows.padded}
    for r, row in enumerate(block):
        if row.source:
            t, within_block = divmod(row.source.row, 1 << rows.tau)
            selections.setdefault(t, Select(RHO[: lg(len(block))], [])).pairs.append((r, within_block))
    # A sequence's scored rows go back to the sources of its first rows.
    return dict(sorted(selections.items()))


def choose_targets(
    circuit: Circuit, block: list[CheckedRow], norm: Sent, matrices: list[Matrix], mass: lookup.Table | None, *, has_masks: bool
) -> None:
    model = circuit.model
    log = model.logit_blocks.log
    per_row = circuit.over(circuit.tau)
    per_logit = circuit.over(circuit.tau + log)
    soft_cap = model.layers[-1].features.logit_cap if model.layers else None
    adjustments = np.array([logit_adjustments(model, row) for row in block])
    allowed = np.array([allowed_tokens(model, row) for row in block]) if has_masks else None
    low_bits = 14 if mass else 16

    def per_logit_vector(values: Array, i: int) -> Public:
        return Public(values[:, i << log : (i + 1) << log], circuit.tau, log)

    best = per_row.column(unsigned(16)) + 2**16 * per_row.column(signed(14))
    if any(row.noise for row in block):
        best += MAX_NOISE
    if any(row.bounds for row in block):
        per_row.zero(Public(np.array([int(row.bounds is not None) for row in block]), circuit.tau) * best)
    lows = []
    highs = []
    mass_limbs = []
    for i, matrix in enumerate(matrices):
        low = per_logit.column(unsigned(low_bits))
        high = per_logit.column()
        mask = 1 if allowed is None else per_logit_vector(allowed, i)
        if mass:
            mass_limbs.append(per_logit.columns(2))
            per_logit.lookup(mass, high, *mass_limbs[-1], mask=mask)
        else:
            per_logit.lookup(lookup.gap(), 2**14 - 1 - high, mask=mask)
        logit = capped(per_logit, times(circuit, norm, matrix) + bias(circuit, model.head_biases, i, matrix.outputs), soft_cap)
        per_logit.zero(best - logit - per_logit_vector(adjustments, i) - low - (high << low_bits))
        lows.append(low)
        highs.append(high)

    pairs = [(r, r + (j << circuit.tau)) for r, row in enumerate(block) for j in row.tokens_without_gap]
    targets = Select(RHO[: circuit.tau], pairs)
    variables = per_logit.variables + lg(len(matrices))
    low_gap = circuit.product(variables, targets, circuit.claim(lows, KAPPA))
    high_gap = circuit.product(variables, targets, circuit.claim(highs, KAPPA))
    if len(pairs) > len(block):
        # Several whole gaps could add up to p.
        circuit.relate([], low_gap)
        circuit.relate([], high_gap)
    else:
        circuit.relate([], low_gap + (high_gap << low_bits))
    if mass:
        add_up_mass(circuit, block, mass_limbs)


def add_up_mass(circuit: Circuit, block: list[CheckedRow], limbs: list[list[Column]]) -> None:
    """Compares each scored row's sums of probabilities with the stated ones. `limbs` goes by block of logits."""
    per_row = circuit.over(circuit.tau)
    scored = Public(np.array([int(row.limb_sums is not None) for row in block]), circuit.tau)
    for k in range(2):
        total = per_row.column()
        mean = Evaluation([pair[k] for pair in limbs], RHO[: circuit.tau] + HALVES, 1 << lg(circuit.model.logits))
        circuit.relate([mean, Evaluation([total], RHO, -1)], 0)
        claimed = Public(np.array([row.limb_sums[k] if row.limb_sums else 0 for row in block]), circuit.tau)
        per_row.zero(scored * total - claimed)


def logit_adjustments(model: Model, row: CheckedRow) -> Array:
    """Returns the public addends that give ties to the smaller index, rule out absent tokens, sample, list, and bound."""
    values = np.zeros(model.logits, dtype=np.int64)
    values[model.vocabulary :] -= 2**29
    values[model.suppressed] -= 2**29
    if row.bounds:
        values[: model.vocabulary] -= row.bounds.logits
        return values
    target = row.tokens.anchor
    values[:target] += 1
    if row.source and row.noise:
        values[: model.vocabulary] += noise(model, row.noise, row.source.prompt, row.source.position)
    for j, difference in row.tokens.others.items():
        values[j] -= difference + (j < target)
    return values


def allowed_tokens(model: Model, row: CheckedRow) -> Array:
    if row.mask is None:
        return np.ones(model.logits, dtype=np.int64)
    packed = np.frombuffer(row.mask.to_bytes(model.logits // 8 + 1, "little"), np.uint8)
    return np.unpackbits(packed, count=model.logits, bitorder="little").astype(np.int64)
