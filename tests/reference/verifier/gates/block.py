"""The steps by which a block of gates appends its columns, leaves and constraints."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..constraints.expression import Column, Expression, expression
from ..constraints.items import Constraint, Lookup
from ..constraints.system import ConstraintSystem


@dataclass(frozen=True)
class Port:
    """The fixed columns of a port. Without a numerator, it always reads."""

    address: Column
    offset: int = 0
    numerator: Column | None = None


class Block:
    """2^variables rows. All witness columns precede the fixed ones, so a block's cells exist before its steps run."""

    def __init__(self, system: ConstraintSystem, variables: int, cells: int) -> None:
        self.system = system
        self.variables = variables
        self.ports: list[Port] = []
        self.coefficient: Column | None = None
        self._unnamed_cells = iter([self.column() for _ in range(cells)])

    def column(self) -> Column:
        self.system.columns.append(Column(len(self.system.columns), self.variables))
        return self.system.columns[-1]

    def cells(self, count: int) -> list[Column]:
        """Returns the block's next witness columns."""
        return [next(self._unnamed_cells) for _ in range(count)]

    def leaf(self, address: Expression | int, values: Sequence[Expression], numerator: Expression | int = 1) -> None:
        """Puts a tuple of each row on the bus. The zeros that pad it add nothing to its fingerprint."""
        self.system.lookups.append(Lookup(0, self.variables, (expression(address), *values), expression(numerator)))

    def read(self, wire: Sequence[Expression]) -> None:
        self.ports.append(Port(self.column()))
        self.leaf(self.ports[-1].address, wire)

    def port(self, *wires: Sequence[Expression]) -> None:
        """Reads or writes wires with consecutive addresses, as one fixed numerator decides."""
        address = self.column()
        numerator = self.column()
        for i, wire in enumerate(wires):
            self.ports.append(Port(address, i, numerator))
            self.leaf(address + i, wire, numerator)

    def zero(self, value: Expression) -> None:
        self.system.constraints.append(Constraint(self.variables, value))
