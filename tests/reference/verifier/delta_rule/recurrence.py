"""The recurrence of one set of value heads: the clock, the updates and outputs of each chunk, and the next state."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from ..constraints.expression import Column, Expression, Public, Sent, expression
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal
from ..decoder.norm import normalise
from ..decoder.residual import Split, add_block
from ..decoder.stream import Limbs
from ..tables import delta_rule as tables
from .gadgets import FAR, Chunks, copy, fade, round_off, settle
from .slots import STATE_LIMBS, Slots

LIMB_BITS = 10
UPDATE_BITS = 20
STATE_BITS = 22
OUTPUT_BITS = 26


@dataclass(frozen=True)
class KeySet:
    """The columns of one set of key heads in one aligned block."""

    q: Column
    k: Column
    kk: Column
    qk: Column


@dataclass(frozen=True)
class Strength:
    beta: Column
    mu: list[Column]  # by limb


def per_head(chunks: Chunks, values: Iterable[int]) -> Public:
    return Public(np.array(list(values), dtype=np.int64), chunks.tau, chunks.rule.set_log)


def key_offsets(chunks: Chunks, sign: int) -> Public:
    """Returns `earlier` for the sign -1, and `later` for 1."""
    places = np.arange(1 << chunks.tau) % (1 << chunks.c)
    is_set = np.sign(np.arange(1 << chunks.c)[None, None, :] - places[:, None, None]) == sign
    return Public(is_set.astype(np.int64), chunks.tau, chunks.rule.set_log, chunks.c)


def pairs(chunks: Chunks, q: Column, k: Column) -> KeySet:
    over = chunks.per_pair
    earlier = key_offsets(chunks, -1)
    key = chunks.circuit.claim([k], chunks.key + chunks.summed(chunks.pi))
    kk = round_off(over, chunks.within_chunk(chunks.pi, chunks.row(k), key), 15, mask=earlier)
    over.zero((1 - earlier) * kk)
    return KeySet(q, k, kk, round_off(over, chunks.within_chunk(chunks.pi, chunks.row(q), key), 15))


class Recurrence:
    """Creating it appends the clocks and states of all aligned blocks, which read each other."""

    def __init__(self, chunks: Chunks, slots: Slots, value_set: int) -> None:
        self.chunks = chunks
        self.aligned = chunks.aligned
        self.slots = slots
        self.value_set = value_set
        self.projected = 2 * chunks.rule.key_sets + value_set
        self.heads = chunks.rule.heads_of(value_set)
        self.fractions: list[Column] = []  # f
        self.clocks: list[Column] = []  # I
        for _ in self.aligned.blocks:
            self.fractions.append(chunks.per_head.column(unsigned(14)))
            self.clocks.append(chunks.per_head.column())
        with_state = self.aligned.blocks if self.aligned.has_state else ()
        self.states = [[chunks.per_entry.column(limb) for limb in STATE_LIMBS] for _ in with_state]  # by block, and limb
        self.fadings: list[Column] = []  # gamma

    def add_block(self, a: int, keys: KeySet, v: Column, decays: list[Column], strengths: list[Column]) -> Column:
        """`decays` and `strengths` have the set's gates in each token block. Returns N."""
        chunks = self.chunks
        circuit = chunks.circuit
        strength = self._gates(a, decays, strengths)

        over = chunks.per_pair
        clock = circuit.claim([self.clocks[a]], KAPPA[: chunks.c] + RHO[chunks.c :])
        key_clock = circuit.product(chunks.c, Equal(KAPPA[: chunks.c], chunks.key), clock)
        d = fade(over, self.clocks[a] - key_clock + FAR * key_offsets(chunks, 1))
        pair_a = round_off(over, strength.beta * round_off(over, d * keys.kk, 14), 15)
        pair_b = round_off(over, d * keys.qk, 15)

        faded = self._faded_vectors(a, keys, strength.beta) if self.aligned.has_state else {}
        entry = KAPPA[: chunks.pi] + chunks.channel
        point = entry[: chunks.c] + KAPPA[chunks.pi : chunks.pi + chunks.m] + entry[chunks.c :]
        state = [circuit.claim([limb], point) for limb in self.states[a]] if faded else []

        over = chunks.per_channel
        u = [over.column(signed(LIMB_BITS)) for _ in range(2)]
        updates = [chunks.down(limb, chunks.channel) for limb in u]
        weights = {"k": chunks.row(pair_a), "q": chunks.row(pair_b)}

        def read(name: str, limb: int) -> Expression:
            from_state = chunks.within_chunk(chunks.pi, faded[name], state[limb]) if faded else expression(0)
            return from_state + chunks.within_chunk(chunks.c, weights[name], updates[limb])

        high, low = (strength.mu[limb] * v - read("k", limb) for limb in (1, 0))
        settle(over, u[0] + (u[1] << LIMB_BITS), high, low, UPDATE_BITS)
        high, low = (read("q", limb) for limb in (1, 0))
        output = Limbs([add_block(over, expression(0), Split(low, high), OUTPUT_BITS, LIMB_BITS, 0)], OUTPUT_BITS)
        (norm,) = normalise(circuit, output, [head.epsilon for head in self.heads], head_variables=chunks.rule.set_log).blocks
        if self.aligned.has_state:
            self._advance(a, keys.k, u)
        return norm

    def _gates(self, a: int, decays: list[Column], strengths: list[Column]) -> Strength:
        """Also fixes the block's clock."""
        chunks = self.chunks
        aligned = self.aligned
        over = chunks.per_head
        g = chunks.rule.scales["gates"].fraction
        alpha, b = (z[a] if aligned.in_place else copy(over, chunks.pick(z, a, aligned.back(0))) for z in (decays, strengths))
        slow = over.column()
        over.lookup(tables.slowness(g), alpha, slow)
        rate = over.column()
        over.lookup(tables.rate(), slow + per_head(chunks, (head.offset for head in self.heads)), rate)
        step = self.clocks[a] - chunks.pick(self.clocks, a, aligned.before_in_chunk)
        over.in_range(step, 14)
        before = chunks.pick(self.fractions, a, aligned.before_in_sequence) + self.slots.inherited_clock(self.projected, a)
        over.zero(before + rate - 2**14 * step - self.fractions[a])

        sigmoid, beta = over.columns(2)
        over.lookup(tables.strength(g), b, sigmoid, beta)
        mu = [over.column(unsigned(LIMB_BITS)), over.column(unsigned(8))]
        over.rounds_to(per_head(chunks, (head.gain for head in self.heads)) * sigmoid, mu[0] + (mu[1] << LIMB_BITS), 12)
        return Strength(beta, mu)

    def _faded_vectors(self, a: int, keys: KeySet, beta: Column) -> dict[str, Sent]:
        """Returns the claims on k' and q', which read the state."""
        chunks = self.chunks
        gamma = fade(chunks.per_head, self.clocks[a])
        self.fadings.append(gamma)
        faded_beta = round_off(chunks.per_head, gamma * beta, 14)
        return {
            "k": chunks.row(round_off(chunks.per_channel, faded_beta * keys.k, 15)),
            "q": chunks.row(round_off(chunks.per_channel, gamma * keys.q, 15)),
        }

    def _advance(self, a: int, k: Column, u: list[Column]) -> None:
        chunks = self.chunks
        aligned = self.aligned
        if any(map(aligned.is_first, aligned.rows_of(a))):
            first = aligned.public(a, aligned.is_first)
            for limb, state in enumerate(self.states[a]):
                chunks.per_entry.zero(first * state - self.slots.states(self.value_set, limb, a, chunks_on=0))
        if not any(map(aligned.has_successor, aligned.rows_of(a))):
            return

        ended = aligned.public(a, lambda row: not aligned.has_successor(row))
        d = fade(chunks.per_head, chunks.pick(self.clocks, a, aligned.last) - self.clocks[a] + FAR * ended)
        whole = copy(chunks.per_head, chunks.pick(self.fadings, a, aligned.last))
        key = chunks.down(round_off(chunks.per_channel, d * k, 15), chunks.entry[: chunks.pi])
        following = [
            chunks.pick([limbs[limb] for limbs in self.states], a, aligned.next_chunk)
            + self.slots.states(self.value_set, limb, a, chunks_on=1)
            for limb in range(2)
        ]
        written = [chunks.within_chunk(chunks.c, key, chunks.down(limb, chunks.entry[chunks.pi :])) for limb in u]
        low, high = (whole * state + added for state, added in zip(self.states[a], written, strict=True))
        settle(chunks.per_entry, following[0] + (following[1] << LIMB_BITS), high, low, STATE_BITS)
