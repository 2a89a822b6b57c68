"""Writes the question "can these equations have two solutions for one input?" in SMT-LIB, over the integers.

Every step keeps all real solutions and may admit more, so `unsat` carries over to the circuit:

- A cell is an integer in an interval that its lookup implies, or else any residue. Every equation is stated mod p.
- The part of an equation that reads only inputs becomes one integer that both witnesses share.
- A product that is zero has a factor that is zero, because p is prime. Other products must be by bits.
- A listed table column is replaced by facts that hold for all its rows.
"""

import functools
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass

from circuits import Circuit, Equation, Interval, P, Polynomial, Table
from gadgets import ASSUMED_COARSE_MIX, ASSUMED_MIX, ASSUMED_REST, COARSE_UNIT

RESIDUE: Interval = (0, P - 1)
# Up to this many multiples of p are listed as cases; more take a variable.
MAX_CASES = 3


class UnsupportedError(Exception):
    """An equation that cannot be stated in linear arithmetic."""


@dataclass(frozen=True)
class Term:
    """An integer expression with bounds on its value."""

    text: str
    low: int
    high: int

    def times(self, factor: int) -> "Term":
        low, high = sorted((self.low * factor, self.high * factor))
        return self if factor == 1 else Term(f"(* {number(factor)} {self.text})", low, high)


@dataclass(frozen=True)
class Row:
    """The table row that one lookup of one witness uses."""

    table: Table
    index: Term
    entries: list[Term]


@dataclass(frozen=True)
class Match:
    """A polynomial that equals a value from tables, mod p."""

    polynomial: Polynomial
    value: Term


def number(value: int) -> str:
    return str(value) if value >= 0 else f"(- {-value})"


def constant(value: int) -> Term:
    return Term(number(value), value, value)


def total(terms: list[Term]) -> Term:
    return Term(f"(+ 0 {' '.join(t.text for t in terms)})", sum(t.low for t in terms), sum(t.high for t in terms))


def any_of(conditions: list[str]) -> str:
    return f"(or false {' '.join(conditions)})"


def multiples(term: Term) -> range:
    """Every k for which the term can be k p."""
    return range(-(-term.low // P), term.high // P + 1)


def is_multiple(term: Term) -> str:
    """Needs no variable of its own, so it can be negated."""
    return any_of([f"(= {term.text} {number(k * P)})" for k in multiples(term)])


class Query:
    """Variables are named in the order of their first use, so equal gadgets give equal texts."""

    def __init__(self, bounded_inputs: bool, *, needs_zeros: bool = False) -> None:
        self.bounded_inputs = bounded_inputs
        self.needs_zeros = needs_zeros
        self.lines: list[str] = []
        self.rows: list[Row] = []
        self.shared: dict[object, Term] = {}
        self.count = 0
        # The integers of the witness that is being added, and those of the one before.
        self.own: list[Term] = []
        self.previous: Iterator[Term] = iter([])

    def text(self) -> str:
        return "\n".join(self.lines)

    def require(self, condition: str) -> None:
        self.lines.append(f"(assert {condition})")

    def begin_witness(self) -> None:
        self.previous = iter(self.own)
        self.own = []

    def declare(self, interval: Interval, base: Term | None) -> Term:
        name = f"v{self.count}"
        self.count += 1
        if base is None:
            self.lines.append(f"(declare-const {name} Int)")
        else:
            self.lines.append(f"(declare-const d{name} Int) (define-fun {name} () Int (+ {base.text} d{name}))")
        self.require(f"(<= {number(interval[0])} {name} {number(interval[1])})")
        return Term(name, *interval)

    def integer(self, interval: Interval) -> Term:
        """Any integer in the interval.

        In the second witness it is written as its counterpart in the first plus a free difference. That restricts nothing,
        and the solver branches on small differences instead of 31-bit values.
        """
        self.own.append(self.declare(interval, next(self.previous, None)))
        return self.own[-1]

    def shared_integer(self, key: object, interval: Interval) -> Term:
        if key not in self.shared:
            self.shared[key] = self.declare(interval, None)
        return self.shared[key]

    def is_zero(self, term: Term) -> str:
        """That the term is zero mod p. Must not be negated."""
        factors = multiples(term)
        if len(factors) <= MAX_CASES:
            return is_multiple(term)
        return f"(= {term.text} {self.integer((factors[0], factors[-1])).times(P).text})"

    def row(self, table: Table) -> Row:
        """Any row of the table."""
        fields = [(field, self.integer((0, 2**field.bits - 1))) for field in table.fields]
        index = total([value.times(2**field.start) for field, value in fields])
        if table.first_row:
            self.require(any_of([f"(> {value.text} 0)" for _, value in fields]))
        entries: list[Term] = []
        for column in table.columns:
            if column.listed is None:
                parts = [value.times(column.weights[field.start]) for field, value in fields if column.weights[field.start]]
                entries.append(total([constant(column.offset), *parts]))
                continue
            entry = self.integer(column.interval)
            for piece in column.pieces:
                line = total([constant(piece.value - piece.step * piece.start), index.times(piece.step)])
                self.require(f"(=> (<= {piece.start} {index.text} {piece.end}) (= {entry.text} {line.text}))")
            if self.needs_zeros:
                self.require(f"(=> (< {index.text} {column.first_zero}) (not (= {entry.text} 0)))")
            entries.append(entry)
        row = Row(table, index, entries)
        if table.listed:
            for other in self.rows:
                if other.table is table:
                    self.relate(row, other)
            self.rows.append(row)
        return row

    def relate(self, one: Row, other: Row) -> None:
        """States what two rows of a table with listed columns have in common."""
        table = one.table
        for k in table.listed:
            keys = (one.entries[0], other.entries[0]) if k and k in table.functions_of_first_column else (one.index, other.index)
            self.require(f"(=> (= {keys[0].text} {keys[1].text}) (= {one.entries[k].text} {other.entries[k].text}))")
        for (j, k), (early, late) in itertools.product(table.falling_pairs, [(one, other), (other, one)]):
            self.require(f"(=> (< {early.index.text} {late.index.text}) (>= {early.entries[j].text} {late.entries[k].text}))")


class Witness:
    """Adds one solution of the equations to a query. Variables outside `cells` are inputs, which all witnesses share."""

    def __init__(self, query: Query, circuit: Circuit, cells: list[int], equations: list[Equation]) -> None:
        self.query = query
        self.circuit = circuit
        query.begin_witness()
        self.cells = {cell: query.integer(circuit.intervals.get(cell, RESIDUE)) for cell in cells}
        earlier: list[Match] = []
        for equation in equations:
            if equation.table is None:
                query.require(self.vanishes(equation.entries[0]))
                continue
            for entry, value in zip(equation.entries, query.row(equation.table).entries, strict=True):
                match = functools.reduce(self.simplify, earlier, Match(entry, value))
                query.require(query.is_zero(total([self.term(match.polynomial), match.value.times(-1)])))
                if self.count_cells(entry) > 1:
                    earlier.append(match)

    def count_cells(self, polynomial: Polynomial) -> int:
        return sum(any(v in self.cells for v in key) for key in polynomial)

    def simplify(self, match: Match, other: Match) -> Match:
        """Subtracts a multiple of an earlier match where that cancels several cells. z3 is slow to find this step."""
        common = next(
            (key for key in match.polynomial if len(key) == 1 and key[0] in self.cells and key in other.polynomial), None
        )
        if common is None:
            return match
        factor = match.polynomial[common] // other.polynomial[common]
        keys = match.polynomial | other.polynomial
        difference = {key: c for key in keys if (c := match.polynomial.get(key, 0) - factor * other.polynomial.get(key, 0))}
        if self.count_cells(difference) + 1 >= self.count_cells(match.polynomial):
            return match
        return Match(difference, total([match.value, other.value.times(-factor)]))

    def differs_from(self, other: "Witness", cells: list[int]) -> str:
        return any_of([f"(not {is_multiple(total([self.cells[c], other.cells[c].times(-1)]))})" for c in cells])

    def leaves(self, interval: Interval, cells: list[int]) -> str:
        """That one of the cells has no representative in the interval. Must not be negated."""
        outside = self.query.integer((interval[1] + 1, interval[0] + P - 1))
        return any_of([is_multiple(total([self.cells[c], outside.times(-1)])) for c in cells])

    def vanishes(self, polynomial: Polynomial) -> str:
        if any(len(key) > 1 for key in polynomial):
            for factor in next(iter(polynomial)):
                if all(factor in key for key in polynomial):
                    rest = {without(key, factor): coefficient for key, coefficient in polynomial.items()}
                    return any_of([self.vanishes({(factor,): 1}), self.vanishes(rest)])
        return self.query.is_zero(self.term(polynomial))

    def term(self, polynomial: Polynomial) -> Term:
        known: Polynomial = {}
        by_bits: dict[tuple[int, ...], list[Term]] = {}
        for key, coefficient in polynomial.items():
            if key and not any(v in self.cells for v in key):
                known[key] = coefficient
                continue
            bits = tuple(v for v in key if len(key) > 1 and self.circuit.intervals.get(v) == (0, 1))
            others = [self.variable(v) for v in key if v not in bits]
            if len(others) > 1:
                raise UnsupportedError(f"a product of {' and '.join(self.circuit.variables[v].name for v in key)}")
            by_bits.setdefault(bits, []).append(others[0].times(coefficient) if others else constant(coefficient))
        terms = by_bits.pop((), [])
        for bits, parts in by_bits.items():
            part = total(parts)
            all_set = " ".join(f"(= {self.variable(bit).text} 1)" for bit in bits)
            terms.append(Term(f"(ite (and true {all_set}) {part.text} 0)", min(part.low, 0), max(part.high, 0)))
        return total([*terms, *self.input_part(known)])

    def input_part(self, known: Polynomial) -> list[Term]:
        if not known:
            return []
        if all(len(key) == 1 for key in known) and self.query.bounded_inputs:
            return [self.variable(key[0]).times(coefficient) for key, coefficient in known.items()]
        low = high = 0
        for key, coefficient in known.items():
            corners = [coefficient]
            for v in key:
                corners = [corner * end for corner in corners for end in self.input_interval(v)]
            low += min(corners)
            high += max(corners)
        name = tuple((coefficient, *(self.circuit.variables[v] for v in key)) for key, coefficient in known.items())
        return [self.query.shared_integer(name, (low, high) if self.query.bounded_inputs and high - low < P else RESIDUE)]

    def variable(self, v: int) -> Term:
        if v in self.cells:
            return self.cells[v]
        variable = self.circuit.variables[v]
        if (coarse := self.circuit.coarse_sums.get(v)) is not None:
            return total([self.variable(coarse).times(COARSE_UNIT), self.query.shared_integer(("rest", variable), ASSUMED_REST)])
        return self.query.shared_integer(variable, self.input_interval(v))

    def input_interval(self, v: int) -> Interval:
        variable = self.circuit.variables[v]
        if variable.column is not None:
            return self.circuit.intervals.get(v, RESIDUE)
        if v in self.circuit.assumed:
            return self.circuit.assumed[v]
        if re.fullmatch(r"mix\.\d+\.coarse", variable.name):
            return ASSUMED_COARSE_MIX
        return ASSUMED_MIX if re.fullmatch(r"mix\.\d+\.sum", variable.name) and v not in self.circuit.coarse_sums else RESIDUE


def without(key: tuple[int, ...], factor: int) -> tuple[int, ...]:
    position = key.index(factor)
    return key[:position] + key[position + 1 :]
