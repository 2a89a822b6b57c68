"""Attention, from the received norm to the input of o: steps 2 to 11 of a layer. Maps go by token block."""

from dataclasses import dataclass
from typing import Literal

from ..constraints.circuit import Circuit, Scope
from ..constraints.expression import Column, Expression, Public, Sent, Total
from ..constraints.interval import signed, unsigned
from ..constraints.items import KAPPA, RHO, Equal, Point
from ..continued.pages import add_pages
from ..indexed_scores.block import add_indexed_block
from ..indexed_scores.selection import MIN_BLOCK_VARIABLES, is_indexed_layer
from ..inputs.model import Layer
from ..inputs.rows import PAGE_LOG, Rows
from ..primitives.integers import lg
from ..tables import lookup
from .boundary import Received
from .latents import claim_latents
from .output_gate import gate_output
from .projection_norm import WHOLE, normalise_projection
from .rotation import rotate
from .softmax import Form, Softmax, attention_masks, page_masks
from .weights import LayerWeights, SplitInput, claim_input, gain, project


@dataclass(frozen=True)
class KeyBlock:
    """The claims on a token block's or a page's keys, by head set, and on its values, by block."""

    variables: int  # of its tokens
    keys: list[Sent]
    values: list[Sent]
    coarse_values: list[Sent]  # empty without fine attention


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

        norms = layer_norms = {t: claim_input(circuit, received[t].norm) for t in key_blocks}
        if latents := layer.features.latents:
            norms = claim_latents(circuit, latents, self.weights.blocks["latent"], norms)
        queries = {t: project(circuit, norms[t], self.weights.blocks["q"], layer.q_biases) for t in own_blocks}
        keys = {t: project(circuit, norms[t], self.weights.blocks["k"], layer.k_biases) for t in key_blocks}
        values = {t: project(circuit, norms[t], self.weights.blocks["v"], layer.features.v_biases) for t in key_blocks}
        if (epsilon := layer.features.value_norm_epsilon) is not None:
            values = {t: normalise_projection(circuit, y, epsilon, circuit.model.key_sets) for t, y in values.items()}
        queries = self._normalise_and_rotate("q", queries)
        keys = self._normalise_and_rotate("k", keys)

        pages = add_pages(circuit, self.rows, [keys[t] + values[t] for t in own_blocks]) if self.rows.in_link else []

        k = {t: self._claim_keys(keys[t], tau) for t in key_blocks}
        q = {t: self._claim_head_sets(queries[t], RHO[:tau] + KAPPA) for t in own_blocks}
        own = {t: self._key_block(tau, k[t], values[t]) for t in key_blocks}
        # The first block sees furthest back.
        inherited = {j: self._claim_page(pages[j]) for j in self.rows.pages_met(0, layer.window)}

        def attend_block(t: int) -> SplitInput:
            met = [(own[block], mask) for block, mask in attention_masks(self.rows, t, layer.window, eta).items()]
            met += [(inherited[j], mask) for j, mask in page_masks(self.rows, t, layer.window, eta).items()]
            return self._mix(self._attention_weights(q[t], met), [block for block, _ in met], layer_norms[t])

        return {t: attend_block(t) for t in own_blocks}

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

    def _claim_keys(self, blocks: list[Column], token_variables: int) -> list[Sent]:
        return self._claim_head_sets(blocks, RHO[self.circuit.tau + self.circuit.model.key_sets.log :][:token_variables] + KAPPA)

    def _claim_values(self, blocks: list[Column], token_variables: int) -> list[Sent]:
        eta = self.circuit.model.key_sets.log
        point = KAPPA[eta : eta + token_variables] + KAPPA[:eta] + RHO[self.circuit.tau + eta :]
        return [self.circuit.claim([block], point) for block in blocks]

    def _key_block(self, token_variables: int, keys: list[Sent], values: list[Column]) -> KeyBlock:
        claims = self._claim_values(values, token_variables)
        coarse = [self._coarse_values(block) for block in values] if self.layer.features.fine_attention else []
        return KeyBlock(token_variables, keys, claims, self._claim_values(coarse, token_variables))

    def _coarse_values(self, values: Column) -> Column:
        over = self.circuit.over(values.variables)
        coarse = over.column(signed(11))
        over.in_range(values - 32 * coarse, 5)
        return coarse

    def _claim_page(self, blocks: list[Column]) -> KeyBlock:
        count = self.circuit.model.k_blocks.count
        return self._key_block(PAGE_LOG, self._claim_keys(blocks[:count], PAGE_LOG), blocks[count:])

    def _product_per_head(self, variables: int, *claims: Sent) -> Sent:
        tau = self.circuit.tau
        eta = self.circuit.model.key_sets.log
        return self.circuit.product(eta + variables, Equal(KAPPA[:eta], RHO[tau : tau + eta]), *claims)

    def _attention_weights(self, q: list[Sent], met: list[tuple[KeyBlock, Public]]) -> list[list[Column | Sent]]:
        """Returns the weights of a token block's queries, by head set and block of keys. `met` has those with their masks.

        An indexed block has an entry in place of a column.
        """
        model = self.circuit.model
        features = self.layer.features
        tau = self.circuit.tau
        eta = model.key_sets.log
        form = Form.FINE if features.fine_attention else Form.LEAN if self.rows.lean_softmax else Form.PLAIN
        indexed = is_indexed_layer(model, self.rows, self.layer)
        result = []
        for i, query in enumerate(q):
            softmax = Softmax(self.circuit.over(tau + eta), self.layer.score_shift, form)
            weights: list[Column | Sent] = []
            for block, mask in met:
                score = self._product_per_head(lg(model.head_width), query, block.keys[i % model.key_sets.count])
                if indexed and tau + eta + block.variables >= MIN_BLOCK_VARIABLES:
                    entries = add_indexed_block(softmax, block.variables, score, mask, features.score_cap)
                    softmax.accumulators_at.append(self._product_per_head(block.variables, entries.weight))
                    softmax.accumulators_before.append(self._product_per_head(block.variables, entries.before))
                    weights.append(entries.weight)
                else:
                    weights.append(softmax.add_keys(block.variables, score, mask, features.score_cap))
            if features.sinks is not None:
                softmax.add_keys(0, Public(features.sinks[i << eta : (i + 1) << eta], tau, eta) << self.layer.score_shift)
            softmax.finish()
            result.append(weights)
        return result

    def _weighted_sum(self, over: Scope, terms: list[tuple[Sent, KeyBlock]], j: int) -> Expression:
        """Returns what the mix rounds, for block j of the values. With fine attention, that is a 32nd of the whole sum."""
        whole = Total(self._product_per_head(block.variables, w, block.values[j]) for w, block in terms)
        if not self.layer.features.fine_attention:
            return whole
        coarse = Total(self._product_per_head(block.variables, w, block.coarse_values[j]) for w, block in terms)
        total = coarse + over.column(unsigned(15)) + 2**15 * over.column(unsigned(5))
        over.in_range(whole - 32 * total, 5)
        return total

    def _mix(self, attention_weights: list[list[Column | Sent]], met: list[KeyBlock], norm: Sent) -> SplitInput:
        """Only an output gate reads the layer's norm."""
        circuit = self.circuit
        model = circuit.model
        fraction_bits = self.layer.features.mix_fraction_bits
        a = 8 if self.layer.features.output_gate else self.layer.o.limb_bits
        over = circuit.over(circuit.tau + model.v_blocks.log)

        claims = [[p if isinstance(p, Sent) else claim_input(circuit, [p]) for p in head_set] for head_set in attention_weights]
        lows = []
        highs = []
        for part in range(model.value_parts.count):
            for i, head_set in enumerate(claims):
                value_block = part * model.key_sets.count + i % model.key_sets.count
                total = self._weighted_sum(over, list(zip(head_set, met, strict=True)), value_block)
                low, high = over.columns(2)
                if fraction_bits == 0:
                    over.lookup(lookup.two_bytes(), low, high + 128)
                else:
                    over.bound(low, unsigned(a))
                    over.bound(high, signed(16 + fraction_bits - a))
                over.rounds_to(total, low + (high << a), 15 - fraction_bits)
                lows.append(low)
                highs.append(high)
        if self.layer.features.output_gate:
            mix = [low + (high << a) for low, high in zip(lows, highs, strict=True)]
            return gate_output(circuit, self.layer, self.weights, norm, mix, signed(16 + fraction_bits))
        return SplitInput(claim_input(circuit, lows), claim_input(circuit, highs))
