"""Removes the dropped variables of a short last token block from a segment's items."""

from ..inputs.rows import Rows
from .circuit import Circuit
from .dropped import DroppedVariables
from .expression import Column, Expression, Monomial, Operand, Public, Sent, accumulators_of
from .items import KAPPA, RHO, Constraint, Coordinate, Equal, Evaluation, Factor, Lookup, Point, Product, Relation, Select


def shorten(circuit: Circuit, rows: Rows) -> None:
    """Rewrites the current segment, which must be complete."""
    segment = circuit.segment
    shortener = Shortener(circuit, rows)
    shortener.replace_columns()
    circuit.products[segment.first_product :] = map(shortener.product, circuit.products[segment.first_product :])
    circuit.relations[segment.first_relation :] = map(shortener.relation, circuit.relations[segment.first_relation :])
    for output in circuit.deferred_outputs.values():
        output[:] = map(shortener.evaluation, output)
    shortener.commit_sums()
    shortener.copy_gains()
    circuit.lookups[segment.first_lookup :] = map(shortener.lookup, circuit.lookups[segment.first_lookup :])
    circuit.constraints[segment.first_constraint :] = map(shortener.constraint, circuit.constraints[segment.first_constraint :])


class Shortener:
    def __init__(self, circuit: Circuit, rows: Rows) -> None:
        self.circuit = circuit
        self.rows = rows
        self.dropped = DroppedVariables(circuit, rows)
        self.replacements: dict[Operand, Column] = {}  # what items with dropped variables read instead

    def replace_columns(self) -> None:
        for index, column in enumerate(self.circuit.columns):
            variables = len(self.dropped.remaining(column, column.variables))
            if variables < column.variables:
                self.circuit.columns[index] = self.replacements[column] = Column(index, variables)

    def commit_sums(self) -> None:
        """A sum keeps its coordinates of rho, whereas its readers renumber theirs. A column can be evaluated at both."""
        sums = self.dropped.sums
        for value in sorted(sums, key=lambda value: accumulators_of(value)[0].index):
            remaining = self.dropped.remaining(value, sums[value])
            if len(remaining) < sums[value]:
                column = self.replacements[value] = self.circuit.over(len(remaining)).column()
                self.circuit.relate([Evaluation([column], tuple(RHO[k] for k in remaining))], value)

    def copy_gains(self) -> None:
        for gain in self.circuit.segment.gains:
            point = RHO[: self.rows.sigma] + RHO[self.rows.tau : gain.variables]
            column = self.replacements[gain] = self.circuit.over(len(point)).column()
            self.circuit.relate([Evaluation([column], point), Evaluation([gain], RHO, -1)], 0)

    def product(self, product: Product) -> Product:
        summed = KAPPA[: product.variables]
        dropped = self.dropped.coordinates(product, RHO + summed)
        return Product(len(omit(summed, dropped)), tuple(shorten_factor(factor, dropped) for factor in product.factors))

    def relation(self, relation: Relation) -> Relation:
        return Relation([self.evaluation(term) for term in relation.left], relation.right)

    def evaluation(self, term: Evaluation) -> Evaluation:
        remaining = self.dropped.remaining(term.blocks[0], term.blocks[0].variables)
        dropped = {coordinate for k, coordinate in enumerate(term.within_block) if k not in remaining}
        halves = sum(name == "halves" for name, _ in dropped)
        blocks = [self.circuit.columns[block.index] for block in term.blocks]
        return Evaluation(blocks, omit(term.within_block + term.across_blocks, dropped), term.coefficient >> halves, term.padding)

    def lookup(self, item: Lookup) -> Lookup:
        entries = tuple(self._expression(item, entry) for entry in item.entries)
        return Lookup(item.table, self._variables(item), entries, self._expression(item, item.mask))

    def constraint(self, item: Constraint) -> Constraint:
        return Constraint(self._variables(item), self._expression(item, item.expression))

    def _variables(self, item: Lookup | Constraint) -> int:
        variables = len(self.dropped.remaining(item, item.variables))
        if variables < item.variables and any(isinstance(operand, Public) for operand in item.reads):
            return max(variables, self.rows.tau)
        return variables

    def _expression(self, item: Lookup | Constraint, value: Expression) -> Expression:
        remaining = self.dropped.remaining(item, item.variables)
        if len(remaining) == item.variables:
            return value

        def replace(operand: Operand) -> Operand:
            return restrict(operand, remaining) if isinstance(operand, Public) else self.replacements.get(operand, operand)

        return Expression([Monomial(coefficient, tuple(map(replace, factors))) for coefficient, factors in value.monomials])


def shorten_factor(factor: Factor, dropped: set[Coordinate]) -> Factor:
    match factor:
        case Sent():
            return factor
        case Equal():
            return Equal(omit(factor.left, dropped), omit(factor.right, dropped))
        case Select():
            # Only the highest bits of an index are dropped, and they are 0, so the pairs stay.
            return Select(omit(factor.token, dropped), factor.pairs)


def omit(point: Point, dropped: set[Coordinate]) -> Point:
    """Leaves out the dropped coordinates, and renumbers those of kappa without gaps."""
    kappa = [coordinate for coordinate in KAPPA if coordinate not in dropped]
    renumbered = dict(zip(kappa, KAPPA, strict=False))
    return tuple(renumbered.get(coordinate, coordinate) for coordinate in point if coordinate not in dropped)


def restrict(vector: Public, remaining: list[int]) -> Public:
    """Keeps the rows whose other variables are 0."""
    index = tuple(slice(None) if k in remaining else 0 for k in reversed(range(vector.variables)))
    values = vector.values.reshape([2] * vector.variables)[index]
    return Public(values.ravel(), values.ndim)
