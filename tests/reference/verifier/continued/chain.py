"""Parses a continued proof, and checks that its links form one answer. Their groups are checked afterwards."""

from dataclasses import dataclass, replace
from math import floor

from ..inputs.header import read_header
from ..inputs.ranges import check_ranges
from ..inputs.reader import Reader
from ..inputs.registration import Registration
from ..outcomes import NeedsCheckpoint, require
from ..protocol.proof import Proof, read_groups
from ..protocol.security import check_security_level
from ..token_lists.results import SequenceResult, result_of
from .checkpoint import Checkpoint
from .link import Link, Role, check_parent

MAX_LINKS = 1024


@dataclass(frozen=True)
class ChainEntry:
    link: Link
    proof: Proof
    # Both count only if this link and all before it are valid.
    security_bits: float
    checkpoint: Checkpoint


def read_chain(reader: Reader, registration: Registration, checkpoints: list[Checkpoint]) -> list[ChainEntry]:
    check_ranges(registration)
    chain: list[ChainEntry] = []
    while not chain or reader.remaining > 0:
        require(len(chain) < MAX_LINKS, "the proof has too many links")
        header = read_header(reader, registration, is_link=True)
        link = header.link
        assert link is not None
        if chain:
            check_follows(chain[-1].link, link)
        parent = chain[-1].checkpoint if chain else first_parent(link, checkpoints)
        if parent:
            check_parent(registration, link, parent)
        proof = read_groups(reader, registration, header, parent)

        bits = check_security_level(registration, proof)
        thousandths = floor(1000 * bits)
        if parent:
            bits = min(bits, parent.security_thousandths / 1000)
            thousandths = min(thousandths, parent.security_thousandths)
        prompt_slot = proof.rows.slots.positions[0] if proof.rows.slots else None
        checkpoint = Checkpoint(registration.model_id, link.text[:-1], link.state_roots, thousandths, prompt_slot)
        chain.append(ChainEntry(link, proof, bits, checkpoint))
    return chain


def first_parent(link: Link, checkpoints: list[Checkpoint]) -> Checkpoint | None:
    parent = next((checkpoint for checkpoint in checkpoints if checkpoint.id == link.parent_id), None)
    if link.inherited > 0 and parent is None:
        raise NeedsCheckpoint(link.parent_id.hex())
    require(link.role is not Role.RESUMES_ANSWER, "the first link resumes an answer")
    return parent


def check_follows(before: Link, link: Link) -> None:
    require(link.inherited == before.rows, "a link does not start where the one before it ends")
    # The parent lacks the last token of that text, which no row of it reads.
    require(link.text[: len(before.text)] == before.text, "a link changes the text of the one before it")
    if before.role is Role.ENDS_WITHIN_PROMPT:
        require(link.role is not Role.RESUMES_ANSWER, "a link resumes an answer that none has started")
    else:
        resumes = link.role is Role.RESUMES_ANSWER and link.answer_start == before.answer_start
        require(resumes, "a link does not resume the answer of the one before it")


def join_answer(registration: Registration, chain: list[ChainEntry]) -> SequenceResult:
    """Returns the last link's text as one sequence, with what each token's own link states about it."""
    sequences = [entry.proof.header.sequences[0] for entry in chain if entry.link.role is not Role.ENDS_WITHIN_PROMPT]
    require(len(sequences) > 0, "no link starts the answer")
    parts = [result_of(registration.model, sequence) for sequence in sequences]
    first = parts[0]
    for part in parts[1:]:
        require((part.sampling, part.decoding) == (first.sampling, first.decoding), "the links have different decodings")
    tokens = [token for part in parts for token in part.tokens]
    require(len({token.logprob is None for token in tokens}) == 1, "only some links have log-probabilities")

    last = chain[-1].link
    answer = last.text[last.answer_start :]
    # One proof of the whole answer has only one form, and so must its links.
    has_masks = any(sequence.masks for sequence in sequences)
    needs_bounds = first.decoding.always_bounded or (first.decoding.top_k > 0 and has_masks)
    require(all(sequence.bounded == needs_bounds for sequence in sequences), "bounded rows do not suit the answer")
    require(not has_masks or [token.choice for token in tokens] == answer, "an answer with masks has a gap")
    return replace(first, prompt=last.text[: last.answer_start], completion=answer, tokens=tokens)
