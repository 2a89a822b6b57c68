"""Selects the candidates with the largest values, and gives ties to the smaller index."""

from dataclasses import dataclass

import numpy as np

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Public, add_up
from ..constraints.interval import unsigned
from ..constraints.items import HALVES, RHO, Evaluation
from ..primitives.integers import lg


@dataclass(frozen=True)
class Choice:
    per_row: Scope
    per_cell: Scope
    selected: list[Column]  # by slot
    unused: Column
    exists: Public

    def pick(self, slot: int, values: Expression) -> Column:
        """Returns each row's value at the candidate that a slot selects."""
        picked = self.per_row.column()
        self.per_cell.zero(self.selected[slot] * (picked - values))
        return picked


def choose(circuit: Circuit, value: Expression, count: int, slots: int, row_variables: int) -> Choice:
    per_row = circuit.over(row_variables)
    per_cell = circuit.over(circuit.tau + lg(count))
    candidates = np.arange(1 << lg(count))
    exists = Public((candidates < count).astype(np.int64), circuit.tau, lg(count))
    tie = Public(255 - candidates, circuit.tau, lg(count))

    selected = []
    for _ in range(slots):
        selected.append(bits(per_cell))
        circuit.relate([Evaluation([selected[-1]], RHO[:row_variables] + HALVES, 1 << (per_cell.variables - row_variables))], 1)
    unused = bits(per_cell)
    per_cell.zero(add_up(selected) + unused - exists)
    key = per_cell.column()
    per_cell.zero(key - 2**8 * value - tie)

    choice = Choice(per_row, per_cell, selected, unused, exists)
    own = []
    for j in range(slots):
        own.append(choice.pick(j, key))
        if j > 0:
            non_negative(per_row, own[j - 1] - own[j] - 1)
    non_negative(per_cell, unused * (own[-1] - key - 1))
    return choice


def bits(over: Scope) -> Column:
    column = over.column()
    over.zero(column * column - column)
    return column


def non_negative(over: Scope, value: Expression) -> None:
    over.in_range(value - 2**16 * over.column(unsigned(13)), 16)
