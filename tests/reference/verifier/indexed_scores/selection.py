"""Which links, layers and blocks have indexed scores. The statement and the registration decide, never the prover."""

from ..inputs.model import Layer, Model
from ..inputs.rows import PAGE_LOG, Rows

MIN_SCORE_SHIFT = 5
MIN_BLOCK_VARIABLES = 9


def has_enough_scores(model: Model, rows: Rows, window: int) -> bool:
    """Counts every cell of the blocks and pages that are met, masked or not."""
    keys = sum(
        (len(rows.blocks_met(t, window)) << rows.tau) + (len(rows.pages_met(t, window)) << PAGE_LOG)
        for t in range(len(rows.blocks))
    )
    return (model.heads * keys) << rows.tau >= 1 << max(21, model.row_log + 3)


def is_indexed_link(model: Model, rows: Rows, *, stretched: bool) -> bool:
    return rows.in_link and not stretched and has_enough_scores(model, rows, window=0)


def is_indexed_layer(model: Model, rows: Rows, layer: Layer) -> bool:
    return rows.indexed and layer.score_shift >= MIN_SCORE_SHIFT and has_enough_scores(model, rows, layer.window)
