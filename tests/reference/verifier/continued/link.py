"""What a link adds to the header of its own statement, and the checks of both against a registration and a parent."""

from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby

from ..inputs.model import Model
from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..inputs.sequence import Sequence
from ..outcomes import Rejected, require
from ..primitives.integers import u32
from .checkpoint import MAX_TEXT_ROWS, Checkpoint

LINK_FORMAT = 5
LINK_MODE = 2
MAX_OWN_ROWS = 4096
MAX_STANDARD_TEXT_ROWS = 16_384  # unless the model has attention, and all of it is fine
ZERO_DIGEST = bytes(32)


class Role(Enum):
    ENDS_WITHIN_PROMPT = auto()
    STARTS_ANSWER = auto()
    RESUMES_ANSWER = auto()


@dataclass(frozen=True)
class Link:
    text: list[int]  # x_0 to x_N
    inherited: int  # n
    answer_start: int  # a
    role: Role
    parent_id: bytes  # zeros if nothing is inherited
    state_roots: list[bytes]  # by group

    @property
    def rows(self) -> int:  # N
        return len(self.text) - 1


def is_continued(proof: bytes) -> bool:
    return proof.startswith(b"OBKP" + u32(LINK_FORMAT))


def read_link(reader: Reader, registration: Registration, mode: int, sequences: list[Sequence]) -> Link:
    """Also tells the only sequence where it lies in the text."""
    model = registration.model
    require(registration.several_groups, "a continued proof needs layer groups")
    require(mode == LINK_MODE, "a link has another mode than 2")
    require(len(sequences) == 1, "a link does not have exactly one sequence")
    (sequence,) = sequences
    sequence.inherited = reader.array("inherited ids", "<u4", reader.count("inherited ids", MAX_TEXT_ROWS)).tolist()
    sequence.answer_start = reader.u32("answer start")
    parent_id = reader.take("id of the parent", 32) if sequence.inherited else ZERO_DIGEST
    with_state = groups_with_state(registration)
    state_roots = [reader.take("state root", 32) for _ in with_state]
    role = role_of(sequence, sequence.answer_start)
    link = Link(sequence.text, len(sequence.inherited), sequence.answer_start, role, parent_id, state_roots)

    require(link.rows - link.inherited <= MAX_OWN_ROWS, "a link has too many rows of its own")
    require(link.rows <= max_text_rows(model) and len(link.text) <= model.positions, "a link's text is too long")
    require(max(link.text) < model.vocabulary, "a token is outside the vocabulary")
    for root, has_state in zip(state_roots, with_state, strict=True):
        require(has_state or root == ZERO_DIGEST, "a group without a state has a state root")
    return link


def max_text_rows(model: Model) -> int:
    kinds = {layer.features.fine_attention for layer in model.layers if layer.features.has_attention}
    return MAX_TEXT_ROWS if kinds == {True} else MAX_STANDARD_TEXT_ROWS


def groups_with_state(registration: Registration) -> list[bool]:
    stateful = [False, *(layer.features.has_state for layer in registration.model.layers), False]
    groups = groupby(zip(registration.roots, stateful, strict=True), key=lambda segment: segment[0])
    return [any(has_state for _, has_state in segments) for _, segments in groups]


def role_of(sequence: Sequence, answer_start: int) -> Role:
    if answer_start == len(sequence.text):
        is_plain = not (sequence.sampling or sequence.has_lists or sequence.masks or sequence.bounded)
        require(len(sequence.completion) == 1 and is_plain, "a link that ends within the prompt states an answer")
        return Role.ENDS_WITHIN_PROMPT
    if answer_start == sequence.completion_start:
        return Role.STARTS_ANSWER
    if 1 <= answer_start <= len(sequence.inherited) and len(sequence.prompt) == 1:
        return Role.RESUMES_ANSWER
    raise Rejected("a link's completion does not fit the start of its answer")


def check_parent(registration: Registration, link: Link, parent: Checkpoint) -> None:
    require(parent.id == link.parent_id, "a link names another parent")
    require(parent.model_id == registration.model_id, "the parent is of another model")
    require(len(parent.state_roots) == len(link.state_roots), "the parent has the wrong number of state roots")
    require((parent.prompt_slot is not None) == registration.model.is_hybrid, "the parent has the wrong format for its model")
    require(parent.ids[: link.inherited] == link.text[: link.inherited], "the parent does not have the inherited ids")
