"""The experts of one token block, from its norm to the input of down."""

from dataclasses import dataclass

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Expression, Sent
from ..constraints.interval import signed, spanning, unsigned
from ..constraints.items import KAPPA, RHO, Equal, Point
from ..decoder.feed_forward import round_product
from ..decoder.weights import LayerWeights, Routed, SplitInput, project_with_addends, times
from ..inputs.features import Experts
from ..inputs.model import Layer
from ..primitives.integers import lg
from ..tables import lookup
from .router import Slot, route


@dataclass(frozen=True)
class RoutedAxis:
    """The claims of routed products whose experts have 2^log inputs. They sum over (input, expert, token)."""

    circuit: Circuit
    log: int
    expert_log: int

    @property
    def token(self) -> Point:
        return KAPPA[self.log + self.expert_log :][: self.circuit.tau]

    def spread(self, blocks: list[Column]) -> Sent:
        return self.circuit.claim(blocks, self.token + KAPPA[: self.log])

    def route(self, slot: Slot) -> Sent:
        return self.circuit.claim([slot.selected], self.token + KAPPA[self.log :])

    def routed(self, pairs: list[tuple[Sent, Sent]]) -> Routed:
        return Routed(Equal(self.token, RHO[: self.circuit.tau]), pairs)


@dataclass(frozen=True)
class Mixture:
    circuit: Circuit
    layer: Layer
    experts: Experts
    weights: LayerWeights

    def apply(self, norm: list[Column], norm_claim: Sent) -> SplitInput:
        circuit = self.circuit
        stream_axis = RoutedAxis(circuit, lg(circuit.model.width), self.experts.log)
        inner_axis = RoutedAxis(circuit, lg(circuit.model.inner_width_of(self.layer)), self.experts.log)
        slots = route(circuit, self.layer.features, self.experts, self.weights.blocks["router"][0], norm_claim)
        x = stream_axis.spread(norm)
        lows = []
        highs = []
        for slot in slots:
            inputs = stream_axis.routed([(stream_axis.route(slot), x)])
            expert = self._claim_expert(slot) if self.experts.has_offsets else None
            gates, ups = (self._project(name, inputs, expert) for name in ("gate", "up"))
            limbs = [self._weighted_product(slot.weight, gate, up) for gate, up in zip(gates, ups, strict=True)]
            r = inner_axis.route(slot)
            lows.append((r, inner_axis.spread([low for low, _ in limbs])))
            highs.append((r, inner_axis.spread([high for _, high in limbs])))
        return SplitInput(inner_axis.routed(lows), inner_axis.routed(highs))

    def _claim_expert(self, slot: Slot) -> Sent:
        padding = lg(self.weights.blocks["gate offsets"][0].inputs) - self.experts.log
        return self.circuit.claim([slot.selected], RHO[: self.circuit.tau] + KAPPA, padding=padding)

    def _project(self, name: str, inputs: Routed, expert: Sent | None) -> list[Column]:
        matrices = self.weights.blocks[name]
        addends: list[Expression | int] = [0] * len(matrices)
        if expert:
            addends = [2**15 * times(self.circuit, expert, block) for block in self.weights.blocks[f"{name} offsets"]]
        return project_with_addends(self.circuit, inputs, matrices, addends)

    def _weighted_product(self, weight: Column, gate: Column, up: Column) -> tuple[Column, Column]:
        over = self.circuit.over(gate.variables)
        if self.experts.scale_input:
            scaled = over.column(signed(16))
            over.rounds_to(weight * gate, scaled, 15)
            gate = scaled
        if self.experts.clamp:
            clamped = over.column()
            over.lookup(lookup.clamp(*self.experts.clamp), up, clamped)
            up = clamped
        table = lookup.expert_activation(self.layer)
        activation, coarse, fraction = over.columns(3)
        over.lookup(table, gate, activation, coarse)
        whole = over.column(signed(16))
        over.lookup(lookup.fraction(), weight * up + 2**10 - 2**15 * whole - 2**11 * fraction, fraction)
        interval = spanning(table.columns[1]) * signed(16) + spanning(table.columns[2]) * unsigned(4)
        return round_product(over, self.layer, activation * whole + coarse * fraction, interval)
