"""Checks what the solver takes for granted about the sums of a delta slice (docs/specification/delta-rule.md).

- On a chunk whose products are multiplied out: an update reads only earlier ones, and a pair multiplies two norms' outputs.
- By arithmetic on the exported tables and ranges: the bound on such a product, and that every input has a witness.
"""

import math
import re

from circuits import Circuit, P
from delta_gadgets import CHUNK, MAX_STRENGTH, NORM_LENGTH
from short_block import without
from variants import Cell, Fact, MismatchError, facts, linear, require

WIDEST_HEAD = 128
MAX_ACCUMULATOR = 10**9
UPDATE = re.compile(r"delta\.0\.0\.update[01]")
UPDATE_TOP = "delta.0.0.update.top"
PAIR = re.compile(r"delta\.keys\.0\.0\.[kq]k")
NORM_OUTPUT = re.compile(r"delta\.conv\.[01]\.0\.norm\.0\.u")


def largest(circuit: Circuit, pattern: str) -> int:
    """Returns the largest magnitude that the lookups admit in these columns."""
    cells = (v for v, cell in enumerate(circuit.variables) if cell.column is not None and re.fullmatch(pattern, cell.name))
    return max(abs(end) for v in cells for end in circuit.intervals[v])


def norm_length(circuit: Circuit) -> float:
    """A vector's square is below (j + 1) 4^sigma, its scale at most root 2^(-7 - sigma), and each channel is rounded once."""
    roots = {e.table for e in circuit.equations if any(circuit.variables[v].name.endswith(".recip") for v in e.variables)}
    (table,) = (table for table in roots if table)
    return max(root * math.sqrt(j + 1) for j, root in table.rows()) / 2**7 + math.sqrt(WIDEST_HEAD)


def check_bounds(circuit: Circuit) -> None:
    """The circuit must have a state. The bounds are those of the widest head and a whole chunk, whatever its own are."""
    require(norm_length(circuit) <= NORM_LENGTH, "a norm's output is too long")
    heads = r"delta\.\d+\.\d+"
    one = largest(circuit, rf"{heads}\.(pair|decay)")
    strength = largest(circuit, rf"{heads}\.strength")
    require(one == 2**14 and strength <= MAX_STRENGTH, "a decay or a strength is too large")

    def rounded(value: float, bits: int) -> int:
        return math.floor(value / (1 << bits) + 1 / 2)

    def faded_length(factor: int) -> float:
        return factor * NORM_LENGTH / 2**15 + math.sqrt(WIDEST_HEAD) / 2

    # A decay is at most 1, so it enlarges neither a pair nor a strength.
    pair = rounded(NORM_LENGTH**2, 15)
    for limb in (0, 1):
        update = largest(circuit, rf"{heads}\.update{limb}")
        state = largest(circuit, rf"{heads}\.state{limb}")
        value = largest(circuit, rf"{heads}\.gain{limb}") * largest(circuit, r"delta\.conv\.\d+\.\d+\.silu")
        column = state * math.sqrt(WIDEST_HEAD)
        accumulators = {
            "an update": value + faded_length(strength) * column + (CHUNK - 1) * rounded(strength * pair, 15) * update,
            "an output": faded_length(one) * column + CHUNK * rounded(one * pair, 15) * update,
            "a state": one * state + CHUNK * rounded(one * NORM_LENGTH, 15) * update,
        }
        for name, bound in accumulators.items():
            require(bound <= MAX_ACCUMULATOR, f"accumulator {limb} of {name} can reach {bound:.0f}")
    # The missing rows of Carry, Wrap and Overflow lie within 2^26 of the end of the 31 bits, and a carry has 21.
    require(MAX_ACCUMULATOR + 2**21 < 2**30 - 2**26, "an accumulator can reach a missing row")


def is_rounded_zero(fact: Fact, bounded: set[Cell]) -> bool:
    """Returns whether this is the remainder of rounding 0 to a cell of 16 bits, which only 0 satisfies."""
    if fact.table is None or len(fact.entries) > 1 or len(fact.cells) != 1 or not fact.cells <= bounded:
        return False
    bits = fact.table.log_size
    (cell,) = fact.cells
    is_remainder = fact.table.columns[0].interval == (0, 2**bits - 1)
    return is_remainder and 2 ** (16 + bits) <= P + 1 and fact.entries[0] == linear({cell: -(2**bits)}, 2 ** (bits - 1))


def without_zeros(given: list[Fact], bounded: set[Cell]) -> list[Fact]:
    """Removes the cells that a constraint sets to 0, and then, in turn, the roundings of their products."""
    zeros = {min(fact.cells) for fact in given if len(fact.cells) == 1 and fact == Fact(None, (linear({min(fact.cells): 1}),))}
    while zeros:
        given = list(without(given, dict.fromkeys(zeros, linear({}))))
        zeros = {min(fact.cells) for fact in given if is_rounded_zero(fact, bounded)}
    return given


def check_order(given: list[Fact], bounded: set[Cell], rows: int) -> None:
    """An update's own cells may occur only by themselves. Every other update in its equations must be of an earlier row."""
    checked = set()
    reads_earlier_row = False
    for fact in without_zeros(given, bounded):
        for own in (cell.row for cell in fact.cells if cell.name == UPDATE_TOP):
            checked.add(own % rows)
            for monomial in (monomial for entry in fact.entries for monomial, _ in entry):
                for cell in (cell for cell in monomial if UPDATE.fullmatch(cell.name)):
                    is_earlier = cell.row % rows < own % rows
                    require(is_earlier or (monomial, cell.row) == ((cell,), own), f"update {own} reads {cell}")
                    reads_earlier_row |= is_earlier
    require(len(checked) == rows and reads_earlier_row, "the equations of the updates were not found")


def check_pairs(given: list[Fact], rows: int, channels: int) -> None:
    """Each sum must multiply two vectors channel by channel, so that Cauchy-Schwarz applies."""
    count = 0
    for fact in given:
        if any(PAIR.fullmatch(cell.name) for cell in fact.cells) and any(NORM_OUTPUT.fullmatch(cell.name) for cell in fact.cells):
            terms = [(monomial, k) for monomial, k in fact.entries[0] if monomial and not PAIR.fullmatch(monomial[0].name)]
            vectors = [(cell.name, cell.row % rows) for cell in terms[0][0]]
            expected = {(tuple(Cell(name, row + rows * channel) for name, row in vectors), 1) for channel in range(channels)}
            is_of_norms = len(vectors) == 2 and all(NORM_OUTPUT.fullmatch(name) for name, _ in vectors)
            require(is_of_norms and set(terms) == expected, f"{fact} is no product of two norms")
            count += 1
    require(count == rows * rows + rows * (rows - 1) // 2, "the equations of the pairs were not found")


def check_chunk(circuit: Circuit) -> None:
    """The circuit must have one head and one chunk, with all products multiplied out."""
    rows, cells = (sum(cell.name == name for cell in circuit.variables) for name in ("delta.0.0.clock", UPDATE_TOP))
    given = facts(circuit)
    bounded = {
        Cell(cell.name, cell.row) for v, cell in enumerate(circuit.variables) if circuit.intervals.get(v) == (-(2**15), 2**15 - 1)
    }
    check_pairs(given, rows, cells // rows)
    check_order(given, bounded, rows)
    # As a control, the pairs of a row with itself and with later ones become free.
    try:
        check_order([fact for fact in given if fact.table or not any(PAIR.fullmatch(c.name) for c in fact.cells)], bounded, rows)
    except MismatchError:
        return
    raise MismatchError("the updates have an order even without the mask")
