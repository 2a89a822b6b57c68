"""Where a hybrid's checkpoints hold the recurrent state: "Continued proofs" in docs/specification/delta-rule.md."""

from dataclasses import dataclass

from ..outcomes import require
from .checkpoint import SLOT_ROWS, Checkpoint
from .link import Link, Role

REWRITTEN_ROWS = 9  # slot 0 lies at least this far before the answer


@dataclass(frozen=True)
class LinkSlots:
    inherited: int  # n
    positions: tuple[int, int]  # of the own slots
    keeps_prompt_slot: bool  # whether slot 0 is the parent's
    starts_at_last_slot: bool  # whether the parent's slot 1 is at n

    @property
    def later_cuts(self) -> list[int]:
        return sorted({position - self.inherited for position in self.positions if position > self.inherited})


def slot_before(position: int) -> int:
    return max(position, 0) // SLOT_ROWS * SLOT_ROWS


def link_slots(link: Link, parent: Checkpoint | None) -> LinkSlots:
    """Also checks that the link starts at a slot of its parent, and can give its own."""
    n = link.inherited
    prompt_slot = slot_before(link.answer_start - REWRITTEN_ROWS)
    last_slot = slot_before(len(parent.ids)) if parent else None
    resumes = link.role is Role.RESUMES_ANSWER
    if parent:
        require(n in (parent.prompt_slot, last_slot), "a link does not start at a slot of its parent")
        require(not resumes or parent.prompt_slot == prompt_slot, "a link resumes an answer with another prompt slot")
    require(resumes or n <= prompt_slot, "a link starts after its prompt slot")
    return LinkSlots(n, (prompt_slot, slot_before(link.rows)), resumes, n == last_slot)
