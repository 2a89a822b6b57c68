"""The pages of a layer's circuit: columns that stand for the parent's state and for the link's own."""

import numpy as np

from ..constraints.circuit import Circuit, StateColumns
from ..constraints.expression import Column, Public, Total
from ..constraints.items import KAPPA, RHO, Select
from ..inputs.model import Model
from ..inputs.rows import PAGE_LOG, PAGE_ROWS, Rows
from ..primitives.integers import ceil_div


def channel_logs(model: Model) -> list[int]:
    """Returns l_c for each block of a page: those of the keys, and then those of the values."""
    return [blocks.log for blocks in (model.k_blocks, model.v_blocks) for _ in range(blocks.count)]


def add_pages(circuit: Circuit, rows: Rows, own: list[list[Column]]) -> list[list[Column]]:
    """`own` has the blocks of keys and values of each token block. Returns those of each inherited page."""
    logs = channel_logs(circuit.model)
    tau = circuit.tau
    w, kept_rows = divmod(rows.inherited, PAGE_ROWS)
    targets = [page_selections(rows, t) for t in range(len(rows.blocks))]

    def page() -> list[Column]:
        return [circuit.over(PAGE_LOG + log).column() for log in logs]

    inherited = [page() for _ in range(ceil_div(rows.inherited, PAGE_ROWS))]
    written = {j: page() for j in range(w, max(targets[-1]) + 1)}
    if kept_rows:
        kept = Public((np.arange(PAGE_ROWS) < kept_rows).astype(np.int64), PAGE_LOG)
        for new, old in zip(written[w], inherited[w], strict=True):
            circuit.over(new.variables).zero(kept * (new - old))

    claims = {j: [circuit.claim([block], KAPPA[:PAGE_LOG] + RHO[tau:]) for block in blocks] for j, blocks in written.items()}
    for block, selections, columns in zip(rows.blocks, targets, own, strict=True):
        is_real = np.array([row.token is not None for row in block], dtype=np.int64)
        real = 1 if is_real.all() else Public(is_real, tau)
        for c, y in enumerate(columns):
            stored = Total(circuit.product(PAGE_LOG, selection, claims[j][c]) for j, selection in selections.items())
            circuit.over(y.variables).zero(real * y - stored)

    own_pages = [*inherited[:w], *written.values()]
    circuit.own_states.append(flatten(own_pages))
    circuit.parent_states.append(flatten(inherited))
    return inherited


def flatten(pages: list[list[Column]]) -> StateColumns:
    return StateColumns([block for page in pages for block in page])


def page_selections(rows: Rows, t: int) -> dict[int, Select]:
    """Returns, for each page with real rows of token block t, the selection that copies them out of it."""
    selections: dict[int, Select] = {}
    for i, row in enumerate(rows.blocks[t]):
        if row.token is not None:
            j, within_page = divmod(row.position, PAGE_ROWS)
            selections.setdefault(j, Select(RHO[: rows.tau], [])).pairs.append((i, within_page))
    return selections
