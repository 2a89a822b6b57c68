"""A hybrid's continued proof: the golden one, each rule of its slots broken, and damage to its states."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from verifier.primitives.integers import u32

from .cases import GOLDEN, Case
from .continued import damaged_links, first_field, read_step, rejected
from .damage import overwrite
from .verdicts import Outcome, Verdict

FOLDER = GOLDEN / "hybrid-links-1"


def hybrid_link_cases(seed: int, *, long: bool) -> Iterator[Case]:
    """The vector's first link must start at its parent's prompt slot, and start the answer."""
    step, parent = read_step(FOLDER)
    proof = step.case.proof
    link = step.chain[0].link
    yield step.case

    # The link is made to name each of these, so that the comparison of ids does not decide.
    for slot, reason in ((None, "the wrong format for its model"), (0, "does not start at a slot")):
        impostor = replace(parent, prompt_slot=slot)
        named = proof.replace(parent.id, impostor.id, 1)
        yield step.variant(f"a parent with the prompt slot {slot}", rejected(reason), named, impostor)
    for slot in (link.inherited + 1, (len(parent.ids) // 64 + 1) * 64):
        unreadable = replace(parent, prompt_slot=slot)
        yield step.variant(f"a checkpoint with the prompt slot {slot}", Verdict(Outcome.BAD_CHECKPOINT), proof, unreadable)

    # With only eight more tokens of prompt, the link's own prompt slot lies before its first row.
    prompt, completion = (first_field(step.reader, name).start for name in ("prompt length", "completion length"))
    moved = link.answer_start - link.inherited - 8
    early = overwrite(step.links[0], prompt, u32(8))
    early = overwrite(early, completion, u32(int.from_bytes(proof[completion : completion + 4], "little") + moved))
    early = overwrite(early, first_field(step.reader, "answer start").start, u32(link.inherited + 8))
    yield step.variant("an answer that starts too early", rejected("starts after its prompt slot"), early, parent)

    random = Random(f"{seed} hybrid links")
    of_states = [field for field in step.reader.fields if field.name.endswith(("state row round", "state symbols"))]
    yield from damaged_links(step, [random.choice(of_states)], random, long=long)
