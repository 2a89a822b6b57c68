"""The slots of a link's delta slice: columns that stand for the parent's state and for the link's own."""

from dataclasses import dataclass

from ..constraints.circuit import Scope, StateColumns
from ..constraints.expression import Column, Expression, Sent, add_up
from ..constraints.interval import Interval, signed
from ..constraints.items import KAPPA, RHO, Evaluation
from ..continued.slots import LinkSlots
from .gadgets import Chunks

STATE_LIMBS = (signed(10), signed(12))
TAIL_LOG = 2
TAIL_ROWS = 1 << TAIL_LOG


@dataclass(frozen=True)
class Slot:
    states: list[list[Column]]  # by value set, and limb
    tails: list[Column]  # by projected block

    @property
    def columns(self) -> list[Column]:
        return [limb for limbs in self.states for limb in limbs] + self.tails


class Slots:
    """Outside a link there is no cut, so every sum here is empty and nothing is appended."""

    def __init__(self, chunks: Chunks, link: LinkSlots | None) -> None:
        self.chunks = chunks
        self.at_cut: dict[int, Slot] = {}
        if link is None:
            return
        first = self.at_cut[0] = self._add_slot(is_zero=link.inherited == 0)
        kept = [self._add_slot()] if link.keeps_prompt_slot else []
        for cut in link.later_cuts:
            self.at_cut[cut] = self._add_slot(is_bounded=True)

        own = [self.at_cut[position - link.inherited] if position >= link.inherited else kept[0] for position in link.positions]
        cells = sum(1 << column.variables for column in first.columns)
        skipped = cells if link.starts_at_last_slot and not kept else 0
        chunks.circuit.own_states.append(StateColumns(columns_of(own), cells=2 * cells))
        chunks.circuit.parent_states.append(StateColumns(columns_of([*kept, first]), cells=2 * cells, first_cell=skipped))

    def _add_slot(self, *, is_zero: bool = False, is_bounded: bool = False) -> Slot:
        rule = self.chunks.rule

        def column(over: Scope, interval: Interval | None = None) -> Column:
            added = over.column(interval if is_bounded else None)
            if is_zero:
                over.zero(added)
            return added

        per_entry = self.chunks.circuit.over(2 * rule.head_log + rule.set_log)
        states = [[column(per_entry, limb) for limb in STATE_LIMBS] for _ in range(rule.value_sets)]
        return Slot(states, [column(self.chunks.circuit.over(rule.tail_variables)) for _ in rule.projected])

    def states(self, value_set: int, limb: int, block: int, *, chunks_on: int) -> Expression:
        """Returns the sum that has a slot's state in each chunk of the block that lies `chunks_on` chunks before its cut."""
        chunks = self.chunks
        rows = chunks.aligned.rows_of(block)
        point = KAPPA[: chunks.c] + chunks.entry[chunks.c :] + chunks.head
        products: list[Sent] = []
        for cut, slot in self.at_cut.items():
            if (start := cut - (chunks_on << chunks.c)) in rows:
                pairs = [(start - rows.start + place, place) for place in range(1 << chunks.c)]
                products.append(chunks.selected(chunks.c, pairs, chunks.claim_once(slot.states[value_set][limb], point)))
        return add_up(products)

    def inherited_inputs(self, projected: int, block: int, distance: int) -> Expression | int:
        """Returns the inputs of the convolution that lie before the link's own rows."""
        chunks = self.chunks
        if block > 0 or not self.at_cut:
            return 0
        tail = chunks.claim_once(self.at_cut[0].tails[projected], KAPPA[:TAIL_LOG] + RHO[chunks.tau :])
        return chunks.selected(TAIL_LOG, [(r, TAIL_ROWS + r - distance) for r in range(min(distance, 1 << chunks.tau))], tail)

    def inherited_clock(self, projected: int, block: int) -> Expression | int:
        chunks = self.chunks
        if block > 0 or not self.at_cut:
            return 0
        tail = chunks.circuit.claim([self.at_cut[0].tails[projected]], KAPPA[:TAIL_LOG] + chunks.head + KAPPA[TAIL_LOG:])
        return chunks.selected(TAIL_LOG + chunks.pi, [(0, 0)], tail)

    def tie_tails(self, projected: int, inputs: list[Column], clock: list[Column] | None = None) -> None:
        for cut in self.chunks.aligned.cuts[1:]:
            self._tie_tail(self.at_cut[cut].tails[projected], cut, inputs, clock)

    def _tie_tail(self, tail: Column, cut: int, inputs: list[Column], clock: list[Column] | None) -> None:
        """Both sums repeat every four rows, so their extensions depend on only two coordinates of the row."""
        chunks = self.chunks
        picked = chunks.pick(inputs, 0, lambda w: cut - TAIL_ROWS + w % TAIL_ROWS if w % TAIL_ROWS else None)
        if clock:
            picked += chunks.pick(clock, 0, lambda w: None if w % TAIL_ROWS else cut - 1)
        chunks.circuit.relate([Evaluation([tail], RHO[:TAIL_LOG] + RHO[chunks.tau :])], picked)


def columns_of(slots: list[Slot]) -> list[Column]:
    return [column for slot in slots for column in slot.columns]
