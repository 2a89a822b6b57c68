"""Finds the variables that a segment drops if its last token block is short."""

from collections import defaultdict

from ..inputs.rows import Rows
from .circuit import Circuit
from .expression import Column, Sent, Sum, accumulators_of, operands
from .items import RHO, Constraint, Coordinate, Equal, Evaluation, Lookup, Point, Product, Relation

# Items are compared by identity. Each product and relation has its own copies of the coordinates.
Vector = Column | Sum | Lookup | Constraint
Variable = tuple[Vector, int] | tuple[Product | Relation, Coordinate]


class DroppedVariables:
    def __init__(self, circuit: Circuit, rows: Rows) -> None:
        self.sums: dict[Sum, int] = {}  # every sum of the segment, with its variables before shortening
        self._circuit = circuit
        self._same: dict[Variable, list[Variable]] = defaultdict(list)

        segment = circuit.segment
        for item in circuit.lookups[segment.first_lookup :] + circuit.constraints[segment.first_constraint :]:
            self._link_operands(item)
        for product in circuit.products[segment.first_product :]:
            self._link_factors(product)
        for relation in circuit.relations[segment.first_relation :]:
            self._link_relation(relation)

        last = len(rows.blocks) - 1
        boundary = segment.boundary_columns[2 * last] + segment.boundary_columns[2 * last + 1]
        self._dropped = self._reachable([(column, k) for column in boundary for k in range(rows.sigma, rows.tau)])

    def remaining(self, vector: Vector, variables: int) -> list[int]:
        return [k for k in range(variables) if (vector, k) not in self._dropped]

    def coordinates(self, product: Product, point: Point) -> set[Coordinate]:
        """Returns the coordinates of a point that a product drops."""
        return {coordinate for coordinate in point if (product, coordinate) in self._dropped}

    def _link(self, left: Variable, right: Variable) -> None:
        self._same[left].append(right)
        self._same[right].append(left)

    def _link_operands(self, item: Lookup | Constraint) -> None:
        for operand in item.reads:
            if isinstance(operand, Column) and operand not in self._circuit.segment.gains:
                for k in range(operand.variables):
                    self._link((item, k), (operand, k))
            elif isinstance(operand, Sum):
                self.sums[operand] = item.variables
                for k in range(item.variables):
                    self._link((item, k), (operand, k))
                    for accumulator in accumulators_of(operand):
                        self._link((operand, k), (self._circuit.products[accumulator.index], RHO[k]))

    def _link_factors(self, product: Product) -> None:
        for factor in product.factors:
            match factor:
                case Sent(source="claims"):
                    self._link_evaluation(product, self._circuit.segment.claimed[factor])
                case Equal():
                    for left, right in zip(factor.left, factor.right, strict=True):
                        self._link((product, left), (product, right))

    def _link_relation(self, relation: Relation) -> None:
        for evaluation in relation.left:
            self._link_evaluation(relation, evaluation)
        for operand in operands(relation.right):
            if isinstance(operand, Sent) and operand.source == "accumulators":
                for coordinate in RHO:
                    self._link((relation, coordinate), (self._circuit.products[operand.index], coordinate))

    def _link_evaluation(self, owner: Product | Relation, evaluation: Evaluation) -> None:
        first, *others = evaluation.blocks
        for k, coordinate in enumerate(evaluation.within_block):
            for block in others:
                self._link((first, k), (block, k))
            if coordinate[0] in ("rho", "kappa"):
                self._link((first, k), (owner, coordinate))

    def _reachable(self, pending: list[Variable]) -> set[Variable]:
        reached = set()
        while pending:
            variable = pending.pop()
            if variable not in reached:
                reached.add(variable)
                pending += self._same[variable]
        return reached
