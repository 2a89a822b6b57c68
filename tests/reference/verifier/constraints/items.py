"""The items of a circuit, and the names by which they refer to random points that are drawn later."""

from dataclasses import dataclass
from typing import Literal

from ..primitives.integers import lg
from ..tables.lookup import Table
from .expression import Column, Expression, Operand, Sent, operands

# A number j names the point at which tree j of indexed scores ends.
PointName = Literal["rho", "kappa", "z_in", "z_out", "halves"] | int
Coordinate = tuple[PointName, int]
Point = tuple[Coordinate, ...]

# No point of a supported model is longer.
MAX_COORDINATES = 64


def coordinates(name: PointName) -> Point:
    return tuple((name, k) for k in range(MAX_COORDINATES))


RHO = coordinates("rho")
KAPPA = coordinates("kappa")
Z_IN = coordinates("z_in")
Z_OUT = coordinates("z_out")
HALVES = coordinates("halves")


@dataclass(frozen=True, eq=False)
class Lookup:
    table: int  # its number in the circuit
    variables: int
    entries: tuple[Expression, ...]
    mask: Expression

    @property
    def reads(self) -> set[Operand]:
        return operands(*self.entries, self.mask)


@dataclass(frozen=True, eq=False)
class Constraint:
    variables: int
    expression: Expression

    @property
    def reads(self) -> set[Operand]:
        return operands(self.expression)


@dataclass(frozen=True)
class Matrix:
    inputs: int
    outputs: int
    claim: Sent


@dataclass(frozen=True)
class Equal:
    """The factor eq(left, right)."""

    left: Point
    right: Point


@dataclass(frozen=True)
class Select:
    """The factor that is 1 at these pairs of a token row and a summed index."""

    token: Point
    pairs: list[tuple[int, int]]


Factor = Sent | Equal | Select


@dataclass(frozen=True, eq=False)
class Product:
    variables: int
    factors: tuple[Factor, ...]


@dataclass(frozen=True)
class Evaluation:
    """A multiple of the extension of concatenated blocks, at as many leading coordinates of `point` as it takes."""

    blocks: list[Column]
    point: Point
    coefficient: int = 1
    padding: int = 0  # further coordinates, whose other blocks are 0

    @property
    def within_block(self) -> Point:
        return self.point[: self.blocks[0].variables]

    @property
    def across_blocks(self) -> Point:
        return self.point[self.blocks[0].variables :][: lg(len(self.blocks)) + self.padding]


@dataclass(frozen=True, eq=False)
class Relation:
    left: list[Evaluation]
    right: Expression


@dataclass(frozen=True)
class IndexedBlock:
    """The two claims are the extensions of what the table has for each row's index."""

    index: Column
    exponentials: Table
    weight: Sent
    before: Sent
