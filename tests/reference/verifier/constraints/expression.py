"""Polynomials with integer coefficients in columns, public vectors and values that the prover sends."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple

import numpy as np

from ..primitives.integers import Array, lg

SentList = Literal["accumulators", "claims", "weight claims", "in", "out"]


class Monomial(NamedTuple):
    coefficient: int
    factors: tuple[Operand, ...]


class Expression:
    """A sum of monomials. The protocol is linear in them, so equal ones need not be collected."""

    def __init__(self, monomials: list[Monomial]) -> None:
        self.monomials = monomials

    def __add__(self, other: Expression | int) -> Expression:
        return Expression(self.monomials + expression(other).monomials)

    def __sub__(self, other: Expression | int) -> Expression:
        return self + other * -1

    def __rsub__(self, other: int) -> Expression:
        return expression(other) - self

    def __mul__(self, other: Expression | int) -> Expression:
        right = expression(other).monomials
        return Expression([Monomial(a * b, x + y) for a, x in self.monomials for b, y in right])

    def __rmul__(self, other: int) -> Expression:
        return self * other

    def __lshift__(self, bits: int) -> Expression:
        return self * (1 << bits)


class Column(Expression):
    """A committed vector."""

    def __init__(self, index: int, variables: int) -> None:
        super().__init__([Monomial(1, (self,))])
        self.index = index
        self.variables = variables


class Public(Expression):
    """A public vector whose axes have these numbers of variables, lowest first.

    `values` is indexed in the same order, and is repeated along any axis on which it has one entry.
    """

    def __init__(self, values: Array, *axes: int) -> None:
        super().__init__([Monomial(1, (self,))])
        # numpy's last axis runs fastest, hence the transposition.
        self.values = np.broadcast_to(values, [1 << variables for variables in axes]).T
        self.variables = lg(self.values.size)


class Sent(Expression):
    """An entry of one of the proof's lists. In a lookup or constraint it is an accumulator, and stands for a sum."""

    def __init__(self, source: SentList, index: int) -> None:
        super().__init__([Monomial(1, (self,))])
        self.source = source
        self.index = index


class Total(Expression):
    """One sum with several accumulators. Shortening gives them one column together."""

    def __init__(self, accumulators: Iterable[Sent]) -> None:
        super().__init__([Monomial(1, (self,))])
        self.accumulators = list(accumulators)


Sum = Sent | Total
Operand = Column | Public | Sum


def accumulators_of(value: Sum) -> list[Sent]:
    return value.accumulators if isinstance(value, Total) else [value]


def operands(*expressions: Expression) -> set[Operand]:
    return {factor for value in expressions for monomial in value.monomials for factor in monomial.factors}


def expression(value: Expression | int) -> Expression:
    return Expression([Monomial(value, ())]) if isinstance(value, int) else value


def add_up(terms: Iterable[Expression]) -> Expression:
    return Expression([monomial for term in terms for monomial in term.monomials])
