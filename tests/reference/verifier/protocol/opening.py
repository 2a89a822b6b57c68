"""An opening: all claims move to one point and one word, which BaseFold then tests."""

from collections.abc import Callable

from ..outcomes import require
from ..primitives.code import Code
from ..primitives.field import Felts
from ..primitives.integers import Array, lg
from ..primitives.multilinear import eq, extension, matrix_times_vector
from ..primitives.sumcheck import Sumcheck
from ..primitives.transcript import Transcript
from .oracle_claims import OracleClaim
from .parameters import OpeningParameters
from .proof import Opening
from .queries import check_words


def check_opening(
    transcript: Transcript,
    parameters: OpeningParameters,
    opening: Opening,
    claims: list[OracleClaim],
    open_oracles: Callable[[list[int], int], list[Array]],
) -> None:
    """Given the positions and the trees' depth, `open_oracles` checks the oracles' symbols and returns them."""
    code = Code(parameters.row_log + parameters.inverse_rate_log)

    # One point for all oracles.
    delta = transcript.draw_point("opening/delta", lg(len(claims)))
    joint = Sumcheck(transcript, "opening/joint", "opening/zeta", extension([claim.value for claim in claims], delta))
    for polynomial in opening.joint_rounds:
        joint.round(polynomial)
    zeta = joint.point
    transcript.absorb_felts("opening/values", opening.values)
    summands = [claim.kernel(zeta) * value for claim, value in zip(claims, opening.values, strict=True)]
    require(joint.claim == extension(summands, delta), "the opening's joint sumcheck fails")

    # One word.
    theta: Felts = ()
    for nonce in opening.theta_nonces:
        transcript.grind(parameters.fold_bits + (lg(lg(len(claims))) if transcript.stretched else 0), nonce)
        theta += (transcript.draw("opening/theta"),)

    # Each challenge of this sumcheck also folds the word.
    folds = Sumcheck(transcript, "opening/fold", "opening/alpha", extension(opening.values, theta))
    for root, rounds in zip(opening.word_roots, opening.fold_rounds, strict=True):
        transcript.absorb_digest("opening/layer", root)
        for sent in rounds:
            folds.round_with_grinding(sent, parameters.fold_bits)
    alpha = folds.point
    transcript.absorb_felts("opening/message", opening.message)
    message_value = eq(alpha, zeta[: len(alpha)]) * extension(opening.message, zeta[len(alpha) :])
    require(folds.claim == message_value, "the final message does not have the claimed value")

    # Queries tie the message to the committed oracles.
    transcript.grind(parameters.query_bits, opening.query_nonce)
    positions = sorted(set(transcript.draw_positions("opening/query", parameters.queries, 1 << code.length_log)))
    opened = open_oracles(positions, code.length_log)
    combined = [matrix_times_vector(symbols, claim.row_coefficients) for symbols, claim in zip(opened, claims, strict=True)]
    expected = {position: extension([word[i] for word in combined], theta) for i, position in enumerate(positions)}
    check_words(transcript.suite, code, opening, alpha, expected)
