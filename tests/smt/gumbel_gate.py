"""Proves the Gumbel gate in the four steps of docs/specification/gates.md, with z3's linear arithmetic on integers."""

import z3
from gate_rows import (
    BYTES,
    GUMBEL,
    LEADING_ZEROS,
    LIMB,
    TEN_BITS,
    Cells,
    Facts,
    Form,
    P,
    Row,
    Unproved,
    cells_of,
    form,
    only_cell,
)

# In the order of their columns. This only says which claim is about which cell; the ports and lookups must confirm it.
NAMES = """word_low word_high is_upper carry low high is_short leading power zeros overflow w0 w1 w2 step
start rise r0 r1 r2 c0 c1 g0 g1 g2 scale s0 s1 s2 m0 m1 m2 noise"""

Range = tuple[int, int]  # both ends are included
ANY: Range = (0, P - 1)
LIMB_RANGE: Range = (0, 2**16 - 1)
# The test that exports the gate checks the starts and rises of the Gumbel table against these.
RANGES: dict[int, list[Range]] = {
    LIMB: [LIMB_RANGE],
    BYTES: [(0, 255), (0, 255)],
    TEN_BITS: [(0, 1023)],
    LEADING_ZEROS: [LIMB_RANGE, (0, 2**15), (0, 15)],
    GUMBEL: [LIMB_RANGE, (0, 2**25), (-(2**14), 2**14)],
}
POWERS = [0, *(1 << n for n in range(16))]
SAMPLE_OFFSET = 2**22


class Integers:
    """Gives each cell an integer that it equals mod p, within the range that is known of it."""

    def __init__(self, row: Row) -> None:
        self.row = row
        cells = sorted(cells_of(*row.constraints, *(entry for own in row.entries(*RANGES) for entry in own), *row.ports[0]))
        self.cells = {name: cells[0] + k for k, name in enumerate(NAMES.split())}
        self.ranges = dict.fromkeys(self.cells.values(), ANY)
        # The cells that have so few values that a product with them can be split into cases.
        self.cases: dict[int, list[int]] = {}
        self.equations: list[Form] = []
        for own in row.constraints:
            cell = min(cells_of(own))
            if own == {(cell, cell): 1, (cell,): -1}:
                self.ranges[cell], self.cases[cell] = (0, 1), [0, 1]
            else:
                self.equations.append(own)
        for lookup in row.lookups:
            for entry, own_range in zip(lookup.entries, RANGES[lookup.relation], strict=False):
                if (only := only_cell(entry)) is not None:
                    self.ranges[only] = own_range
        if self.has_lookup(LEADING_ZEROS, "leading", "power", "zeros"):
            self.cases[self.cells["power"]] = POWERS

    def __getitem__(self, name: str) -> z3.ArithRef:
        return self.term((self.cells[name],))

    def forms(self, *names: str) -> list[Form]:
        return [{(self.cells[name],): 1} for name in names]

    def has_lookup(self, relation: int, *names: str) -> bool:
        return any(entries[-len(names) :] == self.forms(*names) for entries in self.row.entries(relation))

    def limit(self, name: str, own_range: Range) -> None:
        self.ranges[self.cells[name]] = own_range

    def number(self, bits: int, *names: str) -> z3.ArithRef:
        return z3.Sum([self[name] * (1 << bits * k) for k, name in enumerate(names)])

    def product(self, *names: str) -> z3.ArithRef:
        return self.term(tuple(sorted(self.cells[name] for name in names)))

    def term(self, cells: Cells) -> z3.ArithRef:
        """A product without cases is an unknown of its own, of which z3 only learns the range."""
        if len(cells) == 2:
            for few, other in (cells, cells[::-1]):
                if few in self.cases:
                    return z3.Sum([z3.If(self.term((few,)) == n, n * self.term((other,)), 0) for n in self.cases[few] if n])
        return z3.Int("*".join(f"c{cell}" for cell in cells)) if cells else z3.IntVal(1)

    def span(self, cells: Cells, factor: int = 1) -> Range:
        ends = [factor]
        for cell in cells:
            ends = [end * own for end in ends for own in self.ranges[cell]]
        return min(ends), max(ends)

    def is_within(self, own: Form, target: Range) -> z3.BoolRef:
        """Says that the form equals an integer in the target mod p."""
        spans = [self.span(cells, factor) for cells, factor in own.items()]
        low, high = sum(low for low, _ in spans), sum(high for _, high in spans)
        value = z3.Sum([factor * self.term(cells) for cells, factor in own.items()])
        wraps = range(-((target[1] - low) // P), (high - target[0]) // P + 1)
        if len(wraps) > 8:
            return (value - target[0]) % P <= target[1] - target[0]
        return z3.Or([z3.And(target[0] + k * P <= value, value <= target[1] + k * P) for k in wraps])

    def prove(self, first: str, last: str, given: list[z3.BoolRef], claim: z3.BoolRef) -> None:
        """Uses the lookups and constraints whose last cell is in this run of cells."""
        targets = [(own, (0, 0)) for own in self.equations]
        targets += [pair for own in self.row.lookups for pair in zip(own.entries, RANGES[own.relation], strict=False)]
        targets = [(own, target) for own, target in targets if self.cells[first] <= max(cells_of(own)) <= self.cells[last]]
        facts = [self.is_within(own, target) for own, target in targets if only_cell(own) is None]
        terms = {cells for own, _ in targets for cells in own if len(cells) == 2 and self.cases.keys().isdisjoint(cells)}
        for cells in (*sorted(terms), *((cell,) for cell in self.ranges)):
            low, high = self.span(cells)
            facts += [self.term(cells) >= low, self.term(cells) <= high]
        Facts("QF_LIA", facts + given).prove(claim)


def distance(cell: Integers) -> list[z3.BoolRef]:
    """Returns what is then known: the distance is twice the word or its complement, plus 1."""
    if cell.row.ports[0] != cell.forms("word_low", "word_high"):
        raise Unproved("the word is in other cells")
    cell.limit("word_low", LIMB_RANGE)
    cell.limit("word_high", LIMB_RANGE)
    word = cell.number(16, "word_low", "word_high")
    claim = z3.And(
        cell["is_upper"] <= 1,
        cell["low"] < 2**16,
        cell.number(16, "low", "high") == 2 * z3.If(cell["is_upper"] == 1, 2**32 - 1 - word, word) + 1,
    )
    cell.prove("word_low", "high", [], claim)
    cell.limit("high", (0, 2**17 - 1))
    return [claim]


def interval(cell: Integers, given: list[z3.BoolRef]) -> None:
    """The distance fits 32 bits, so `is_upper` is the word's top bit. Its first eight bits give the table's row."""
    leading, power, zeros = cell["leading"], cell["power"], cell["zeros"]
    if cell.has_lookup(LEADING_ZEROS, "leading", "power", "zeros"):
        rows = [z3.And(leading >= 2**15 >> n, leading < 2**16 >> n, power == 1 << n, zeros == n) for n in range(16)]
        given = [*given, z3.Or(z3.And(leading == 0, power == 0, zeros == 0), *rows)]
    shift = zeros + 16 * cell["is_short"]
    x = cell.number(16, "low", "high")
    shifted = 2**31 + cell.number(8, "w0", "w1", "w2", "step")
    is_shifted = z3.Or([z3.And(shift == n, x * (1 << n) == shifted) for n in range(32)])
    are_bytes = [cell[name] < 256 for name in ("w0", "w1", "w2")]
    cell.prove("is_short", "step", given, z3.And(is_shifted, cell["step"] < 128, *are_bytes))

    # This is below 8,192, so it is the row itself, and not only mod p.
    weights = {"is_upper": 4096, "zeros": -128, "is_short": -128 * 16, "step": 1}
    index = {(): 128 * 31} | {(cell.cells[name],): weight for name, weight in weights.items()}
    if [index, *cell.forms("start", "rise")] not in cell.row.entries(GUMBEL):
        raise Unproved("it reads another row of the table")


def interpolation(cell: Integers) -> None:
    """The sample is `start + rise · weight div 2^24`."""
    rise_times_weight = z3.Sum([cell.product("rise", f"w{k}") * (1 << 8 * k) for k in range(3)])
    rest = rise_times_weight - 2**24 * (cell.number(8, "g0", "g1", "g2") - cell["start"])
    cell.prove("start", "g2", [], z3.And(rest >= 0, rest < 2**24))


def scaling(cell: Integers) -> None:
    """The noise is `(scale · (sample - 2^22) + 2^19) div 2^20` mod p."""
    if cell.row.ports[1:] != [cell.forms("scale", "s0", "s1", "s2"), cell.forms("noise")]:
        raise Unproved("the scale or the noise is in other cells")
    # The dividend less a remainder is 2^20 times the noise, mod p. So the noise is the quotient if the remainder is right.
    own = cell.cells
    terms: list[tuple[Cells, int]] = [((own[f"g{k}"], own["scale"]), 1 << 8 * k) for k in range(3)]
    terms += [((own["scale"],), -SAMPLE_OFFSET), ((), 2**19)]
    terms += [((own[name],), -(1 << 10 * k)) for k, name in enumerate(("m0", "m1", "noise"))]
    if form(terms) not in cell.equations:
        raise Unproved("the noise is another quotient")
    cell.equations.remove(form(terms))

    # Each s_k is 256^k times the scale mod 2^20, which divides 2^22. So the products' sum has the dividend's remainder.
    for k in range(3):
        cell.limit(f"s{k}", (0, 2**20 - 1))
    products = z3.Sum([cell.product(f"s{k}", f"g{k}") for k in range(3)]) + 2**19
    remainder = cell.number(10, "m0", "m1")
    cell.prove("scale", "noise", [], z3.And(remainder < 2**20, products == remainder + 2**20 * cell["m2"]))


def gumbel(row: Row) -> None:
    cell = Integers(row)
    interval(cell, distance(cell))
    interpolation(cell)
    scaling(cell)
