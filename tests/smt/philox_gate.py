"""Proves the Philox gate. Its sums and products are linear, so comparing coefficients needs no solver."""

from collections import Counter

from gate_rows import (
    BITS,
    NIBBLES,
    TEN_BITS,
    XOR,
    Cells,
    Form,
    Row,
    Unproved,
    cell_bits,
    cells_of,
    combine,
    only_cell,
    require_small,
)

ROUNDS = 10
# The multipliers of the counter's words 2 and 0, and what each round adds to the key.
MULTIPLIERS = (0xCD9E8D57, 0xD2511F53)
KEY_STEPS = (0x9E3779B9, 0xBB67AE85)

# A number as the cells of its bytes, the lowest first.
Bytes = list[int]


def exact_sum(*parts: tuple[int, Form]) -> Form:
    """Combines forms over the integers."""
    total: Counter[Cells] = Counter()
    for scale, part in parts:
        total.update({cells: scale * factor for cells, factor in part.items()})
    return {cells: factor for cells, factor in total.items() if factor}


def number(own: Bytes) -> Form:
    return {(cell,): 1 << 8 * k for k, cell in enumerate(own)}


class Rounds:
    """Follows the counter through a row's cells. The order of cells only suggests which is which; the checks decide."""

    def __init__(self, row: Row) -> None:
        self.row = row
        self.bits = cell_bits(row, row.ports[4:6])
        self.xors = {only_cell(a): (only_cell(b), only_cell(result)) for a, b, result in row.entries(XOR)}
        self.product_carries = [(cells_of(carry), carry) for [carry] in row.entries(TEN_BITS)]
        pairs = (entries[k : k + 2] for entries in row.entries(NIBBLES) for k in (0, 2))
        self.sum_carries = [(cells_of(*pair), pair) for pair in pairs]

    def checked(self, cells: list[int | None]) -> Bytes:
        own = [cell for cell in cells if cell is not None and self.bits.get(cell) == 8]
        if len(own) != len(cells):
            raise Unproved("a cell is not a byte")
        return own

    def bytes_at(self, port: int) -> Bytes:
        own = self.checked([*sorted(cells_of(*self.row.ports[port]))])
        if self.row.ports[port] != [number(own[:2]), number(own[2:])]:
            raise Unproved("a port has other limbs than its bytes")
        return own

    def xor(self, left: Bytes) -> tuple[Bytes, Bytes]:
        """Returns the word that the row XORs with this one, and the result."""
        pairs = [self.xors.get(cell, (None, None)) for cell in left]
        return self.checked([other for other, _ in pairs]), self.checked([result for _, result in pairs])

    def carried_out(self, carries: list[Form], carry_bits: int) -> Form:
        """Returns a form whose value, as an integer, is the last of n carries times 2^(16 n).

        For each carry, 2^16 times it less the one before is a small form in the cells. That side of the equation is small
        too, so it holds for integers, and the sum of these equations telescopes.
        """
        assert 16 + carry_bits < 30
        steps = [combine((1 << 16, carry), (-1, before)) for before, carry in zip([{}, *carries], carries, strict=False)]
        for step in steps:
            require_small(step, self.bits)
        return exact_sum(*((1 << 16 * k, step) for k, step in enumerate(steps)))

    def product(self, factor: Bytes, multiplier: int) -> tuple[Bytes, Bytes]:
        """Returns the low and the high word. The last carry is a constraint, and so 0."""
        last = next((own for own in self.row.constraints if min(own) == (factor[0],)), None)
        if last is None:
            raise Unproved("a product has no constraint")
        cells = cells_of(last)
        result = self.checked([*sorted(cells - set(factor))])
        carries = [carry for own, carry in self.product_carries if own <= cells]
        difference = exact_sum((multiplier, number(factor)), (-1, number(result)))
        if len(result) != 8 or self.carried_out([*carries, last], *BITS[TEN_BITS]) != difference:
            raise Unproved("it is another product")
        return result[:4], result[4:]

    def check_round_key(self, round_key: Bytes, half: int, added: int) -> None:
        low, high = self.row.ports[4 + half]
        difference = exact_sum((1, low), (1 << 16, high), (added, {(): 1}), (-1, number(round_key)))
        carries = next((pair for cells, pair in self.sum_carries if round_key[0] in cells), [])
        if self.carried_out(carries, BITS[NIBBLES][0]) != difference:
            raise Unproved("it is another key")


def philox(row: Row) -> None:
    rounds = Rounds(row)
    counter = [rounds.bytes_at(port) for port in range(4)]
    for index in range(ROUNDS):
        next_counter = []
        for half in range(2):
            low, high = rounds.product(counter[2 - 2 * half], MULTIPLIERS[half])
            other, mixed = rounds.xor(high)
            if other != counter[1 + 2 * half]:
                raise Unproved("a product is mixed with another word")
            round_key, result = rounds.xor(mixed)
            rounds.check_round_key(round_key, half, index * KEY_STEPS[half] % 2**32)
            next_counter += [result, low]
        counter = next_counter
    if counter != [rounds.bytes_at(port) for port in range(6, 10)]:
        raise Unproved("the results are other words")
