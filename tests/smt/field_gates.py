"""Proves the gates on field elements. Two of them only need their polynomials compared."""

from itertools import product

import z3
from gate_rows import LIMB, Cells, Facts, Form, P, Row, Unproved, cells_of, form, only_cell


def multiply_and_add(row: Row) -> None:
    a, b, c, result = ([min(cells_of(entry)) for entry in port] for port in row.ports)
    if [only_cell(entry) for port in row.ports for entry in port] != [*a, *b, *c, *result]:
        raise Unproved("a coordinate is not a cell")
    k = max(cells_of(*row.constraints) - {*a, *b, *c, *result})
    expected: list[list[tuple[Cells, int]]] = [[(tuple(sorted((k, c[j]))), 1), ((result[j],), -1)] for j in range(4)]
    # Coordinate m has the unit i^(m mod 2) u^(m div 2), where i^2 = -1 and u^2 = 2 + i.
    for m, n in product(range(4), repeat=2):
        power_of_u = m // 2 + n // 2
        for factor, from_u in [(2, 0), (1, 1)] if power_of_u == 2 else [(1, 0)]:
            power_of_i = from_u + m % 2 + n % 2
            term = tuple(sorted((a[m], b[n]))), factor * (-1) ** (power_of_i // 2)
            expected[2 * (power_of_u % 2) + power_of_i % 2].append(term)
    if list(map(form, expected)) != row.constraints:
        raise Unproved("it is another polynomial")


def coordinates(row: Row) -> None:
    element, *parts = row.ports
    if [[coordinate] for coordinate in element] != parts:
        raise Unproved("a coordinate is another cell")


def encode(row: Row) -> None:
    [element], limbs = row.ports
    values = {cell: z3.Int(f"c{cell}") for cell in cells_of(*limbs)}

    def residue(own: Form) -> z3.ArithRef:
        return sum(factor * (values[cells[0]] if cells else 1) for cells, factor in own.items()) % P

    facts = [z3.And(value >= 0, value < P) for value in values.values()]
    facts += [residue(entry) < 1 << 16 for [entry] in row.entries(LIMB)]
    for own in row.constraints:
        # It says `distance · inverse = 1`, so the distance is not 0.
        [inverse] = cells_of(own) - values.keys()
        if {cells: factor for cells, factor in own.items() if inverse not in cells} != {(): -1}:
            raise Unproved("it is another polynomial")
        terms = ((tuple(cell for cell in cells if cell != inverse), factor) for cells, factor in own.items() if inverse in cells)
        facts.append(residue(form(terms)) != 0)
    low, high = map(residue, limbs)
    Facts("LIA", facts).prove(low < 1 << 16, low + (1 << 16) * high == residue(element))
