"""Attention, from the received norm to the input of o: steps 2 to 11 of a layer. Maps go by token block."""

from dataclasses import dataclass
from typing import Literal

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Sent, Total
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal, Point
from ..inputs.model import Layer
from ..inputs.rows import Rows
from ..primitives.integers import lg
from ..tables import lookup
from .boundary import Received
from .queries_and_keys import qk_norm, rotate
from .softmax import attention_masks, softmax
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
        queries = {t: project(circuit, norms[t], self.weights.blocks["q"], layer.q_biases) for t in own_blocks}
        keys = {t: project(circuit, norms[t], self.weights.blocks["k"], layer.k_biases) for t in key_blocks}
        values = {t: project(circuit, norms[t], self.weights.blocks["v"], layer.features.v_biases) for t in key_blocks}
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
            y = {t: qk_norm(circuit, blocks, gains, norm) for t, blocks in y.items()}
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
        masks = attention_masks(self.rows, t, self.layer.window, model.key_sets.log)
        result = []
        for i, query in enumerate(q):
            key_set = i % model.key_sets.count
            scores = {block: self._product_per_head(lg(model.head_width), query, k[block][key_set]) for block in masks}
            result.append(softmax(self.circuit, self.layer, i, scores, masks, lean=self.rows.lean))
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
