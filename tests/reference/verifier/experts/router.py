"""Gives each slot of a token block its expert and its weight."""

from dataclasses import dataclass

import numpy as np

from ..constraints.circuit import Circuit
from ..constraints.expression import Column, Expression, Public, Sent
from ..constraints.interval import Interval, unsigned
from ..constraints.items import Matrix
from ..decoder.softmax import Form, Softmax
from ..decoder.weights import times
from ..inputs.features import Experts, Features, SigmoidRouting
from ..primitives.integers import Array, lg
from ..tables import lookup
from .ranking import choose


@dataclass(frozen=True)
class Slot:
    selected: Column  # over (token, expert)
    weight: Column  # over tokens


def route(circuit: Circuit, features: Features, experts: Experts, router: Matrix, norm: Sent) -> list[Slot]:
    per_expert = circuit.over(circuit.tau + experts.log)
    sigmoid = features.sigmoid_routing
    if sigmoid:
        circuit.declare(lookup.sigmoid(experts.shift))

    low = per_expert.column(unsigned(5))
    high = per_expert.column(Interval(1 - 2**15, 2**15 - 1))
    logit = low + 2**5 * high
    accumulator: Expression = times(circuit, norm, router)
    if features.router_biases is not None:
        accumulator += expert_vector(circuit, features.router_biases, router.outputs)
    circuit.over(circuit.tau + lg(router.outputs)).in_range(accumulator - 2**10 * logit, 10)

    value, score = sigmoid_value_and_score(circuit, experts, sigmoid, high) if sigmoid else (logit, 2**4 * logit)
    choice = choose(circuit, value, experts.count, experts.slots, circuit.tau)
    excluded = 1 - choice.exists
    if experts.renormalise:
        excluded += choice.unused

    softmax = Softmax(circuit.over(circuit.tau), experts.shift, Form.PLAIN)
    weights = softmax.add_keys(experts.log, score - 2**27 * excluded)
    if experts.scale_input:
        softmax.add_keys(0, 0)
    softmax.finish()
    return [Slot(selected, choice.pick(j, weights)) for j, selected in enumerate(choice.selected)]


def sigmoid_value_and_score(
    circuit: Circuit, experts: Experts, routing: SigmoidRouting, high: Column
) -> tuple[Expression, Expression]:
    per_expert = circuit.over(high.variables)
    sigmoid, score = per_expert.columns(2)
    per_expert.lookup(lookup.sigmoid(experts.shift), high, sigmoid, score)
    value = sigmoid + expert_vector(circuit, routing.biases, 1 << experts.log)
    if routing.groups > 1:
        best = choose(circuit, value, experts.count, 2, circuit.tau + lg(routing.groups))
        group_value = best.pick(0, value) + best.pick(1, value) - 2**20
        value -= 2**20 * choose(circuit, group_value, routing.groups, routing.active_groups, circuit.tau).unused
    return value, score


def expert_vector(circuit: Circuit, values: Array, outputs: int) -> Public:
    """Pads one value for each expert to a power of two, and repeats the result over all outputs."""
    padded = np.pad(values, (0, (1 << lg(len(values))) - len(values)))
    return Public(np.resize(padded, outputs), circuit.tau, lg(outputs))
