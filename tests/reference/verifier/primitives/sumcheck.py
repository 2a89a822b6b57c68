"""Sumcheck rounds. A round cannot fail: the caller must compare the last claim with the summand at the point."""

from dataclasses import dataclass

from .field import ONE, ZERO, Felt, Felts
from .transcript import Transcript


@dataclass(frozen=True)
class GrindingRound:
    polynomial: Felts
    nonce: int


def next_claim(claim: Felt, polynomial: Felts, x: Felt) -> Felt:
    """Returns s(x), given s(0), s(2), s(3), ... and that s(0) + s(1) is the claim."""
    differences = [polynomial[0], claim - polynomial[0], *polynomial[1:]]
    # By Newton's formula, s(x) is the sum over k of binomial(x, k) times the k-th forward difference at 0.
    value = ZERO
    binomial = ONE
    for k in range(len(differences)):
        value += binomial * differences[0]
        binomial *= (x - Felt(k)) / (k + 1)
        differences = [differences[i + 1] - differences[i] for i in range(len(differences) - 1)]
    return value


@dataclass
class Sumcheck:
    transcript: Transcript
    absorb_label: str
    draw_label: str
    claim: Felt
    point: Felts = ()

    def round(self, polynomial: Felts) -> None:
        self.transcript.absorb_felts(self.absorb_label, polynomial)
        self._bind(polynomial)

    def round_with_grinding(self, sent: GrindingRound, bits: int) -> None:
        self.transcript.absorb_felts(self.absorb_label, sent.polynomial)
        self.transcript.grind(bits, sent.nonce)
        self._bind(sent.polynomial)

    def _bind(self, polynomial: Felts) -> None:
        x = self.transcript.draw(self.draw_label)
        self.claim = next_claim(self.claim, polynomial, x)
        self.point += (x,)
