"""States the equations of two circuits with the same names for their variables, so that they can be compared."""

from typing import NamedTuple

from circuits import Circuit, Polynomial, Table


class Cell(NamedTuple):
    name: str
    row: int


Monomial = tuple[Cell, ...]
# The pairs of a sorted monomial and its coefficient, which is not zero.
Terms = frozenset[tuple[Monomial, int]]


class Fact(NamedTuple):
    """A lookup or, without a table, a constraint."""

    table: Table | None
    entries: tuple[Terms, ...]

    @property
    def cells(self) -> set[Cell]:
        return {cell for entry in self.entries for monomial, _ in entry for cell in monomial}

    def __str__(self) -> str:
        return (
            f"{'a lookup' if self.table else 'a constraint'} of {', '.join(f'{c.name}[{c.row}]' for c in sorted(self.cells)[:6])}"
        )


class MismatchError(Exception):
    """A variant was not shown to admit exactly the values of its original."""


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise MismatchError(failure)


def linear(coefficients: dict[Cell, int], constant: int = 0) -> Terms:
    return collect([((), constant), *(((cell,), coefficient) for cell, coefficient in coefficients.items())])


def collect(terms: list[tuple[Monomial, int]]) -> Terms:
    total: dict[Monomial, int] = {}
    for monomial, coefficient in terms:
        key = tuple(sorted(monomial))
        total[key] = total.get(key, 0) + coefficient
    return frozenset(term for term in total.items() if term[1])


def facts(circuit: Circuit) -> list[Fact]:
    cells = [Cell(variable.name, variable.row) for variable in circuit.variables]
    require(len(set(cells)) == len(cells), "two variables have the same name")

    def named(polynomial: Polynomial) -> Terms:
        return frozenset((tuple(sorted([cells[v] for v in key])), coefficient) for key, coefficient in polynomial.items())

    return [Fact(equation.table, tuple(map(named, equation.entries))) for equation in circuit.equations]
