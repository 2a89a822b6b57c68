"""The weights of attention or of a router, from scores and a normaliser that two inequalities determine."""

from enum import Enum, auto

import numpy as np

from ..constraints.circuit import Scope
from ..constraints.expression import Column, Expression, Public, Sent, add_up, expression
from ..constraints.interval import signed, unsigned
from ..constraints.items import HALVES, RHO, Evaluation
from ..inputs.features import SoftCap
from ..inputs.rows import PAGE_LOG, PAGE_ROWS, Rows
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


def page_masks(rows: Rows, t: int, window: int, eta: int) -> dict[int, Public]:
    """Returns the mask over (query, head, key) for each inherited page that block t meets."""
    first = np.array(rows.first_inherited_seen(t, window))[:, None, None]
    masks = {}
    for page in rows.pages_met(t, window):
        key = page * PAGE_ROWS + np.arange(PAGE_ROWS)
        masks[page] = Public(((first <= key) & (key < rows.inherited)).astype(np.int64), rows.tau, eta, PAGE_LOG)
    return masks


class Form(Enum):
    PLAIN = auto()
    LEAN = auto()
    FINE = auto()


EXP_TABLES = {Form.PLAIN: lookup.exp, Form.LEAN: lookup.lean_exp, Form.FINE: lookup.fine_exp}


class Softmax:
    """One softmax for each row of `per_row`. Creating it appends the tables and the normaliser."""

    def __init__(self, per_row: Scope, g: int, form: Form) -> None:
        self.per_row = per_row
        self.g = g
        self.lean = form is Form.LEAN
        self.unit = 2**20 if form is Form.FINE else 2**15
        self.exp_table = EXP_TABLES[form]()
        self.over_table = lookup.lean_over(g) if self.lean else lookup.over(g)
        per_row.circuit.declare(self.exp_table)
        per_row.circuit.declare(self.over_table)
        self.normaliser = per_row.column(unsigned(16)) + 2**16 * per_row.column(signed(14 - g))
        self.sum_at: list[Evaluation] = []
        self.sum_before: list[Evaluation] = []
        # Indexed blocks have no columns to evaluate, so products add up their entries.
        self.accumulators_at: list[Sent] = []
        self.accumulators_before: list[Sent] = []

    def add_keys(
        self, key_variables: int, score: Expression | int, mask: Public | None = None, cap: SoftCap | None = None
    ) -> Column:
        """Returns the weights of a block of keys. A sink is a block of one key."""
        over = self.per_row.circuit.over(self.per_row.variables + key_variables)
        columns = over.columns(3 if self.lean else 4)
        index, *_, weight, before = columns
        beyond = before - weight if self.lean else columns[1]
        over.lookup(self.exp_table, *columns, mask=mask or 1)
        capped_score = capped(over, expression(score), cap)
        over.lookup(self.over_table, ((self.normaliser - index) << self.g) - capped_score, beyond, mask=mask or 1)
        if mask and not mask.values.all():
            over.zero((1 - mask) * weight)
            over.zero((1 - mask) * before)
        # An extension at (1/2, ..., 1/2) is the mean over those variables.
        point = RHO[: self.per_row.variables] + HALVES
        self.sum_at.append(Evaluation([weight], point, 1 << key_variables))
        self.sum_before.append(Evaluation([before], point, 1 << key_variables))
        return weight

    def finish(self) -> None:
        """The weights sum to at most the unit, and would sum to more if the normaliser were smaller by one."""
        circuit = self.per_row.circuit
        if self.lean:
            far = self.per_row.column(unsigned(13))
            self.sum_before.append(Evaluation([far], RHO, -lookup.FAR_MARK))
        below = self.per_row.column(unsigned(16))
        circuit.relate([*self.sum_at, Evaluation([below], RHO)], self.unit - add_up(self.accumulators_at))
        above = self.per_row.column(unsigned(16))
        circuit.relate([*self.sum_before, Evaluation([above], RHO, -1)], self.unit + 1 - add_up(self.accumulators_before))
