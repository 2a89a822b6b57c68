"""The random combination of everything that should be 0: the tree's leaves, the constraints and the relations."""

from collections import defaultdict
from dataclasses import dataclass

from ..constraints.expression import Column, Expression, Operand, Public, Sent, Total
from ..constraints.items import RHO, Point, Relation
from ..constraints.layout import Stack
from ..constraints.system import ConstraintSystem
from ..indexed_scores.histogram import IndexClaim
from ..primitives.field import ONE, ZERO, Felt, powers, total
from ..primitives.multilinear import eq_index, integer_extension
from .bindings import Bindings
from .lookups import LeafClaim


@dataclass(frozen=True)
class Term:
    coefficient: Felt
    factors: tuple[Operand, ...]


class Batch:
    """The combination is `known` plus, for each point in `terms`, the extensions of its terms there."""

    def __init__(self, circuit: ConstraintSystem, bindings: Bindings, leaves: LeafClaim, challenge: Felt) -> None:
        self.bindings = bindings
        self.known = ZERO
        self.terms: dict[Point, list[Term]] = defaultdict(list)

        weights = iter(powers(challenge, circuit.final_items))
        places = Stack(circuit.leaf_variables).places(leaves.point)
        self._add_numerators(next(weights), circuit, leaves, places)
        self._add_denominators(next(weights), circuit, leaves, places)
        for constraint in circuit.constraints:
            self._add_expression(next(weights), constraint.expression, constraint.variables)
        for relation in circuit.relations:
            self._add_relation(next(weights), relation)

    def add_indices(self, weight: Felt, claim: IndexClaim) -> None:
        """Adds to item 0, which itself has the weight 1."""
        for coefficient, column in zip(claim.coefficients, claim.columns, strict=True):
            self.terms[claim.point].append(Term(weight * coefficient, (column,)))
        self.known -= weight * claim.value

    def _add_numerators(self, weight: Felt, circuit: ConstraintSystem, leaves: LeafClaim, places: list[Felt]) -> None:
        numerators = [lookup.mask for lookup in circuit.lookups] + [0 - column for column in circuit.multiplicities]
        for place, numerator, variables in zip(places, numerators, circuit.leaf_variables, strict=True):
            self._add_expression(weight * place, numerator, variables)
        self.known -= weight * leaves.numerator

    def _add_denominators(self, weight: Felt, circuit: ConstraintSystem, leaves: LeafClaim, places: list[Felt]) -> None:
        tuples = [(lookup.table, lookup.entries) for lookup in circuit.lookups]
        for number, table in enumerate(circuit.tables):
            tuples.append((number, tuple(Public(column, table.variables) for column in table.columns)))
        for place, (number, entries), variables in zip(places, tuples, circuit.leaf_variables, strict=True):
            self.known += weight * place * (leaves.beta - Felt(circuit.tag(number)))
            entry_weight = ZERO - weight * place
            for entry in entries:
                entry_weight *= leaves.alpha
                self._add_expression(entry_weight, entry, variables)
        # Unused leaves have the denominator 1.
        self.known += weight * (ONE - total(places) - leaves.denominator)

    def _add_relation(self, weight: Felt, relation: Relation) -> None:
        for evaluation in relation.left:
            across = self.bindings.point(evaluation.across_blocks)
            for i, block in enumerate(evaluation.blocks):
                self.terms[evaluation.within_block].append(Term(weight * evaluation.coefficient * eq_index(i, across), (block,)))
        self._add_expression(ZERO - weight, relation.right, 0)

    def _add_expression(self, weight: Felt, expression: Expression, variables: int) -> None:
        """Adds a multiple of the extension, at rho, of an expression's rows."""
        for coefficient, factors in expression.monomials:
            scaled = weight * coefficient
            match factors:
                case ():
                    self.known += scaled
                case (Sent() as sent,):
                    self.known += scaled * self.bindings.value(sent)
                case (Total() as several,):
                    self.known += scaled * total(map(self.bindings.value, several.accumulators))
                case (Public() as vector,):
                    self.known += scaled * integer_extension(vector.values, self.bindings.point(RHO[: vector.variables]))
                case (Column() as column,):
                    self.terms[RHO[: column.variables]].append(Term(scaled, factors))
                case _:
                    self.terms[RHO[:variables]].append(Term(scaled, factors))
