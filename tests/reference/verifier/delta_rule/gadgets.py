"""The abbreviations of a delta slice: its claims, its products within a chunk, and its roundings."""

from collections import defaultdict
from collections.abc import Sequence

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Sent, add_up
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal, Point, Select
from ..inputs.delta_rule import DeltaRule
from ..tables import delta_rule as tables
from ..tables import lookup
from .aligned import AlignedRows, RowMap

FAR = 2**20 + 2**14  # exceeds the clock of any chunk by more than the first distance whose decay is 0


class Chunks:
    """The shapes of one slice's columns, and the ways to read them. Comments give the specification's symbols."""

    def __init__(self, circuit: Circuit, rule: DeltaRule, aligned: AlignedRows) -> None:
        self.circuit = circuit
        self.rule = rule
        self.aligned = aligned
        self.tau = circuit.tau
        self.c = aligned.chunk_log
        self.pi = rule.head_log
        self.per_head = circuit.over(self.tau + rule.set_log)
        self.m = self.per_head.variables - self.c
        self.per_pair = circuit.over(self.per_head.variables + self.c)
        self.per_channel = circuit.over(self.per_head.variables + self.pi)
        self.per_entry = circuit.over(self.m + 2 * self.pi)  # n_S
        self.head = RHO[self.tau : self.per_head.variables]
        self.key = RHO[self.per_head.variables : self.per_pair.variables]  # rho_j
        self.channel = RHO[self.per_head.variables : self.per_channel.variables]  # rho_v
        self.entry = RHO[: self.c] + RHO[self.per_head.variables : self.per_entry.variables]  # e, in a state's column
        self._claims: dict[tuple[Column, Point], Sent] = {}

    def claim_once(self, column: Column, point: Point) -> Sent:
        if (column, point) not in self._claims:
            self._claims[column, point] = self.circuit.claim([column], point)
        return self._claims[column, point]

    def selected(self, variables: int, pairs: list[tuple[int, int]], claim: Sent) -> Sent:
        return self.circuit.product(variables, Select(RHO[: self.tau], pairs), claim)

    def pick(self, columns: Sequence[Column], block: int, source: RowMap) -> Expression:
        """Returns the sum that has, in each row of the block, the row of `columns` that the map names, or else 0."""
        pairs: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for r, row in enumerate(self.aligned.rows_of(block)):
            if (read := source(row)) is not None:
                pairs[read >> self.tau].append((r, read % (1 << self.tau)))
        point = KAPPA[: self.tau] + RHO[self.tau :]
        return add_up(self.selected(self.tau, pairs[b], self.claim_once(columns[b], point)) for b in sorted(pairs))

    def summed(self, variables: int) -> Point:
        """Returns the point that follows a row's place, in a product over these variables of each chunk and head."""
        return KAPPA[variables : variables + self.m] + KAPPA[:variables]

    def row(self, column: Column) -> Sent:
        return self.circuit.claim([column], RHO[: self.c] + self.summed(column.variables - self.per_head.variables))

    def down(self, column: Column, channel: Point) -> Sent:
        return self.circuit.claim([column], KAPPA[: self.per_head.variables] + channel)

    def within_chunk(self, variables: int, left: Sent, right: Sent) -> Sent:
        """Sums over this many variables, for each chunk and head."""
        same = Equal(KAPPA[variables : variables + self.m], RHO[self.c : self.per_head.variables])
        return self.circuit.product(self.m + variables, same, left, right)


def copy(over: Scope, picked: Expression) -> Column:
    y = over.column()
    over.zero(y - picked)
    return y


def round_off(over: Scope, value: Expression, bits: int, *, mask: Expression | int = 1) -> Column:
    y = over.column(signed(16))
    over.in_range(value + (1 << (bits - 1)) - (y << bits), bits, mask=mask)
    return y


def wrap_to_16_bits(over: Scope, value: Expression, y: Column, shift: int) -> None:
    """The caller's next lookup must bound y."""
    over.lookup(tables.overflow(shift, 16), value + (1 << (shift - 1)) - (y << shift))


def fade(over: Scope, distance: Expression) -> Column:
    far = over.column(unsigned(7))
    y = over.column()
    over.lookup(tables.decay(), distance - 2**14 * far, y)
    over.zero(far * y)
    return y


def settle(over: Scope, y: Expression, high: Expression, low: Expression, bits: int) -> None:
    """States that y is the join of two accumulators, less four more bits, and wrapped to `bits` bits."""
    wrap, top = over.columns(2)
    over.lookup(tables.overflow(4, bits), wrap)
    carry = 16 * y + wrap - high - 8
    over.in_range(carry - 2**16 * top, 16)
    over.lookup(lookup.carry(10), low + 2**9 - 2**10 * carry, top)
