"""The verifier's entry point: the seed, the boundaries, and then each group's spans and opening."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from .continued.chain import ChainEntry, join_answer, read_chain
from .continued.checkpoint import Checkpoint, read_checkpoint
from .continued.link import is_continued
from .inputs.header import CHAINED_MODE
from .inputs.reader import Reader
from .inputs.registration import Registration, read_registration
from .outcomes import BadCheckpoint, BadRegistration, Rejected
from .primitives.integers import lg, u32, u64
from .primitives.transcript import BLAKE2S_SUITE, PROTOCOL_VERSION, Transcript
from .protocol.opening import check_opening
from .protocol.parameters import parameters_of
from .protocol.proof import Proof, read_proof
from .protocol.queries import open_joint_trees
from .protocol.security import check_security_level, seed_bits
from .protocol.span import Boundary, check_span
from .token_lists.results import SequenceResult, result_of

BOUNDARY_FORK = 1
SPAN_FORK = 2


@dataclass(frozen=True)
class Valid:
    """What was proved. The caller must still compare the model id and the sequences with its own, and judge any gaps."""

    model_id: bytes
    sequences: list[SequenceResult]
    security_bits: float
    digest: bytes
    # Only a continued proof has these.
    checkpoint: Checkpoint | None = None
    inherited_tokens: int = 0  # the rows that it takes from the caller's checkpoint


def verify(registration_file: bytes, proof_file: bytes, checkpoint_files: Iterable[bytes] = ()) -> Valid:
    """Raises one of the exceptions in `outcomes` unless the proof is valid. The caller vouches for the checkpoints."""
    registration = read_registration(Reader(registration_file, BadRegistration))
    checkpoints = [read_checkpoint(Reader(file, BadCheckpoint)) for file in checkpoint_files]
    reader = Reader(proof_file, Rejected)
    if is_continued(proof_file):
        return verify_chain(registration, read_chain(reader, registration, checkpoints))
    proof = read_proof(reader, registration)
    security_bits = check_security_level(registration, proof)
    digest = check_groups(registration, proof)
    sequences = [result_of(registration.model, sequence) for sequence in proof.header.sequences]
    return Valid(registration.model_id, sequences, security_bits, digest)


def verify_chain(registration: Registration, chain: list[ChainEntry]) -> Valid:
    answer = join_answer(registration, chain)
    links = Transcript.start("obelysk chain", stretched=False)
    for entry in chain:
        links.absorb("link", check_groups(registration, entry.proof))
    last = chain[-1]
    return Valid(registration.model_id, [answer], last.security_bits, links.digest(), last.checkpoint, chain[0].link.inherited)


def check_groups(registration: Registration, proof: Proof) -> bytes:
    """Checks a proof of format 3 or 4, or one link. Returns its digest."""
    mode = proof.header.mode
    parameters = parameters_of(registration)

    main = absorb_header(registration, proof)
    seed = main.digest()
    boundaries = draw_boundaries(registration, proof, seed)
    for index, group in enumerate(proof.groups):
        transcript = group_transcript(registration, seed, index) if registration.several_groups else main
        claims = []
        parent = seed
        for span in group.spans:
            fork = Transcript.fork(parent, mode, SPAN_FORK, span.segments[0].index, stretched=registration.stretched)
            claims += check_span(fork, registration, group, span, boundaries)
            transcript.absorb("closing", fork.digest())
            if mode == CHAINED_MODE:
                parent = fork.digest()
        transcript.absorb("opening/all", parameters.encode(len(claims)))
        check_opening(transcript, parameters, group.opening, claims, partial(open_joint_trees, group))
        if registration.several_groups:
            main.absorb("closing", transcript.digest())
    return main.digest()


def absorb_header(registration: Registration, proof: Proof) -> Transcript:
    """Starts the main transcript. The statement and every root precede every challenge."""
    header = proof.header
    main = Transcript.start("obelysk", stretched=registration.stretched)
    main.absorb("version", u64(PROTOCOL_VERSION))
    main.absorb("suite", bytes([BLAKE2S_SUITE]))
    main.absorb("mode", bytes([header.mode]))
    main.absorb("model", registration.model_id)
    main.absorb("registration", registration.file)
    main.absorb("ids", u32(*header.ids))
    main.absorb("sequences", header.sequence_bytes)
    main.absorb("output", header.output_bytes)
    if link := header.link:
        main.absorb("inherited", u32(*link.text[: link.inherited]))
        main.absorb("answer start", u64(link.answer_start))
        main.absorb("parent", link.parent_id)
        for root in link.state_roots:
            main.absorb("state", root)
    for index, root in enumerate(header.value_roots):
        main.absorb("segment", u64(index))
        main.absorb("root", root)
    main.grind(max(seed_bits(registration, span) for span in proof.spans), header.seed_nonce)
    return main


def draw_boundaries(registration: Registration, proof: Proof, seed: bytes) -> dict[int, Boundary]:
    """Returns each boundary by the index of the segment before it. Those at both ends of the model are empty."""
    *inner, last = (span.segments[-1].index for span in proof.spans)
    boundaries = {-1: Boundary(), last: Boundary()}
    size = 2 * len(proof.rows.blocks)
    for i, segment in enumerate(inner):
        fork = Transcript.fork(seed, proof.header.mode, BOUNDARY_FORK, segment, stretched=False)
        point = fork.draw_point("boundary.point", proof.rows.tau + lg(registration.model.width))
        boundaries[segment] = Boundary(point, proof.header.boundary_values[i * size : (i + 1) * size])
    return boundaries


def group_transcript(registration: Registration, seed: bytes, index: int) -> Transcript:
    transcript = Transcript.start("obelysk group", stretched=registration.stretched)
    transcript.absorb("seed", seed)
    transcript.absorb("group", u64(index))
    return transcript
