"""Attention, from the received norm to the input of o: steps 2 to 11 of a layer. Maps go by token block."""

from dataclasses import dataclass
from typing import Literal

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Public, Sent, Total
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal, Point
from ..inputs.model import Layer
from ..inputs.rows import Rows
from ..primitives.integers import lg
from ..tables import lookup
from .boundary import Received
from .latents import claim_latents
from .projection_norm import WHOLE, normalise_projection
from .rotation import rotate
from .softmax import Softmax, attention_masks
from .weights import LayerWeights, SplitInput, claim_input, gain, project


@dataclass(frozen=True)
class Attention:
    circuit: Circuit
    rows: Rows
    layer: Layer
    weights: LayerWeights

    def attend(self, received: list[Received], own_blocks: range) -> dict[int, SplitInput]:
        circuit = self.circuit
        layer = self.layer
        tau = circuit.tau
        eta = circuit.model.key_sets.log
        key_blocks = range(self.rows.blocks_met(own_blocks.start, layer.window).start, own_blocks.stop)

        norms = {t: claim_input(circuit, received[t].norm) for t in key_blocks}
        if latents := layer.features.latents:
            norms = claim_latents(circuit, latents, self.weights.blocks["latent"], norms)
        queries = {t: project(circuit, norms[t], self.weights.blocks["q"], layer.q_biases) for t in own_blocks}
        keys = {t: project(circuit, norms[t], self.weights.blocks["k"], layer.k_biases) for t in key_blocks}
        values = {t: project(circuit, norms[t], self.weights.blocks["v"], layer.features.v_biases) for t in key_blocks}
        if (epsilon := layer.features.value_norm_epsilon) is not None:
            values = {t: normalise_projection(circuit, y, epsilon, circuit.model.key_sets) for t, y in values.items()}
        queries = self._normalise_and_rotate("q", queries)
        keys = self._normalise_and_rotate("k", keys)

        k = {t: self._claim_head_sets(keys[t], RHO[tau + eta : 2 * tau + eta] + KAPPA) for t in key_blocks}
        q = {t: self._claim_head_sets(queries[t], RHO[:tau] + KAPPA) for t in own_blocks}
        value_point = KAPPA[eta : eta + tau] + KAPPA[:eta] + RHO[tau + eta :]
        v = {t: [circuit.claim([block], value_point) for block in values[t]] for t in key_blocks}
        return {t: self._mix(self._attention_weights(t, q[t], k), v) for t in own_blocks}

    def _normalise_and_rotate(self, name: Literal["q", "k"], y: dict[int, list[Column]]) -> dict[int, list[Column]]:
        circuit = self.circuit
        if norm := self.layer.features.qk_norms.get(name):
            gains = [gain(circuit, self.weights.gains[name], 2 * i, signed(15)) for i in range(len(self.weights.blocks[name]))]
            heads = circuit.model.query_sets if name == "q" else circuit.model.key_sets
            heads = heads if norm.per_head else WHOLE
            y = {t: normalise_projection(circuit, blocks, norm.epsilon, heads, gains) for t, blocks in y.items()}
        if frequencies := circuit.model.frequencies_of(self.layer):
            y = {t: rotate(circuit, blocks, self.rows.blocks[t], frequencies) for t, blocks in y.items()}
        return y

    def _claim_head_sets(self, blocks: list[Column], point: Point) -> list[Sent]:
        sets = len(blocks) // self.circuit.model.key_parts.count
        return [self.circuit.claim(blocks[i::sets], point) for i in range(sets)]

    def _product_per_head(self, variables: int, left: Sent, right: Sent) -> Sent:
        tau = self.circuit.tau
        eta = self.circuit.model.key_sets.log
        return self.circuit.product(eta + variables, Equal(KAPPA[:eta], RHO[tau : tau + eta]), left, right)

    def _attention_weights(self, t: int, q: list[Sent], k: dict[int, list[Sent]]) -> list[dict[int, Column]]:
        """Returns the weights of block t's queries, by head set and block of keys."""
        model = self.circuit.model
        features = self.layer.features
        tau = self.circuit.tau
        eta = model.key_sets.log
        masks = attention_masks(self.rows, t, self.layer.window, eta)
        result = []
        for i, query in enumerate(q):
            softmax = Softmax(self.circuit.over(tau + eta), self.layer.score_shift, lean=self.rows.lean)
            weights = {}
            for block, mask in masks.items():
                score = self._product_per_head(lg(model.head_width), query, k[block][i % model.key_sets.count])
                weights[block] = softmax.add_keys(tau, score, mask, features.score_cap)
            if features.sinks is not None:
                softmax.add_keys(0, Public(features.sinks[i << eta : (i + 1) << eta], tau, eta) << self.layer.score_shift)
            softmax.finish()
            result.append(weights)
        return result

    def _mix(self, attention_weights: list[dict[int, Column]], v: dict[int, list[Sent]]) -> SplitInput:
        circuit = self.circuit
        model = circuit.model
        fraction_bits = self.layer.features.mix_fraction_bits
        a = self.layer.o.limb_bits
        over = circuit.over(circuit.tau + model.v_blocks.log)

        claims = [{t: claim_input(circuit, [p]) for t, p in head_set.items()} for head_set in attention_weights]
        lows = []
        highs = []
        for part in range(model.value_parts.count):
            for i, head_set in enumerate(claims):
                value_block = part * model.key_sets.count + i % model.key_sets.count
                total = Total(self._product_per_head(circuit.tau, w, v[t][value_block]) for t, w in head_set.items())
                low, high = over.columns(2)
                if fraction_bits == 0:
                    over.lookup(lookup.two_bytes(), low, high + 128)
                else:
                    over.bound(low, unsigned(a))
                    over.bound(high, signed(16 + fraction_bits - a))
                over.rounds_to(total, low + (high << a), 15 - fraction_bits)
                lows.append(low)
                highs.append(high)
        return SplitInput(claim_input(circuit, lows), claim_input(circuit, highs))
