"""Assigns the columns of a delta slice, and of an attention slice with an output gate, to gadgets.

The exported texts have one chunk in each block. So listing the recurrence block by block is the induction over chunks: a block's
gadgets may read only the states that earlier ones have fixed.
"""

import re
from dataclasses import replace

import gadgets
from circuits import Circuit, Interval
from gadgets import Gadget, norm_of

CHUNK = 64
# Only these first rows of a column have their equations. The others are read only as inputs.
EXPORTED_ROWS = 8
TAIL_ROWS = 4

# The solver sees no products, so it assumes this bound on the product of two outputs of norms. Only the gadget "delta: pairs"
# uses it, and every other sum of a delta slice may be any residue. delta_sums.py derives it.
NORM_LENGTH = 32_320
ASSUMED_PAIR: Interval = (-(NORM_LENGTH**2), NORM_LENGTH**2)
PAIR_SUM = r"delta\.keys\.\d+\.\d+\.[kq]k\.sum"
MAX_STRENGTH = 17_180

# A control has every row of the tables with a missing one, and may revive a decay.
AMBIGUOUS_IN_CONTROL = {"delta: gates", "delta: convolution", "delta: decay", "delta: update", "delta: output"}

OUTPUT_GATE = [
    # Only the activation's lookup bounds the projection.
    Gadget("output gate: activation", r"gate\.\d+\.y|inner\.\d+\.g"),
    Gadget("output gate: product", r"inner\.\d+\.[01]", bounded_inputs=True),
]
AFTER_THE_GATE = [*gadgets.branch("attn"), *gadgets.norm("next_norm")]
GATED_ATTENTION = [*gadgets.LAYER[: gadgets.LAYER.index(gadgets.MIX) + 1], *OUTPUT_GATE, *AFTER_THE_GATE]


def decay(column: str) -> Gadget:
    return Gadget("delta: decay", rf"{column}(\.far)?", needs_zeros=True)


def rounding(columns: str, bound: Interval | None = None) -> Gadget:
    return Gadget("delta: rounded product", columns, bounded_inputs=True, bound=bound)


def recurrence(block: int, next_state: str) -> list[Gadget]:
    """`next_state` has the columns that the block's chunk hands its state to."""
    name = rf"delta\.\d+\.{block}"
    return [
        Gadget("delta: first state", rf"{name}\.state[01]"),
        Gadget("delta: clock", rf"{name}\.(clock|fraction)", inductive=True),
        decay(rf"{name}\.(pair|decay|to_end)"),
        rounding(rf"{name}\.weight", bound=(0, MAX_STRENGTH)),
        rounding(rf"{name}\.(overlap|b|faded\.[kq]|written)"),
        rounding(rf"{name}\.a"),
        # Its sums read the updates themselves. delta_sums.py shows that they read only earlier rows.
        Gadget("delta: update", rf"{name}\.update([01]|\.wrap|\.top)", inductive=True),
        Gadget("delta: output", rf"{name}\.output\.0\.(x[012]|wrap|top)"),
        *norm_of(rf"{name}\.norm"),
        Gadget("delta: copy", rf"{name}\.whole"),
        Gadget("delta: next state", rf"{name}\.next\.(wrap|top)|{next_state}"),
    ]


def delta_slice(next_states: list[str]) -> list[Gadget]:
    heads = r"delta\.\d+\.\d+"
    convolution = r"delta\.conv\.\d+\.\d+"
    listed = [
        Gadget("delta: slot without a parent", r"delta\.in\.\d+\.slot"),
        Gadget("projection", r"delta\.qkv\.\d+\.y"),
        # A gate is bounded by its own lookup, or by that of its copy.
        Gadget("delta: gates", rf"delta\.gate\.\d+\.\d+|{heads}\.(gate[01]|slowness|sigmoid|strength)"),
        Gadget("delta: rate", rf"{heads}\.rate"),
        Gadget("delta: gain", rf"{heads}\.gain[01]"),
        Gadget("delta: copy", rf"delta\.tap\.\d+\.\d|{convolution}\.x\d"),
        Gadget("delta: convolution", rf"{convolution}\.(y|silu|low|high)"),
        *norm_of(rf"{convolution}\.norm"),
        Gadget("delta: pairs", r"delta\.keys\.\d+\.\d+\.[kq]k", bounded_inputs=True),
        *(gadget for block, next_state in enumerate(next_states) for gadget in recurrence(block, next_state)),
        Gadget("delta: tail", r"delta\.out\.\d+\.\d+\.slot", rows=TAIL_ROWS),
        Gadget("delta: copy", r"delta\.gathered\.\d+\.\d+", bounded_inputs=True, bound=(-(2**15), 2**15 - 1)),
        *OUTPUT_GATE,
        *AFTER_THE_GATE,
    ]
    return [replace(gadget, rows=gadget.rows or EXPORTED_ROWS) for gadget in listed]


def gadgets_of(circuit: Circuit) -> list[Gadget]:
    clocks = [match for name in circuit.columns if (match := re.fullmatch(r"delta\.(\d+)\.(\d+)\.clock", name))]
    if not clocks:
        return GATED_ATTENTION
    state_blocks = "|".join(map(str, range(2 * len({clock[1] for clock in clocks}))))

    def next_state(block: int) -> str:
        cut = CHUNK * (block + 1)
        if f"delta.out.{cut}.0.slot" in circuit.columns:
            return rf"delta\.out\.{cut}\.({state_blocks})\.slot"
        return rf"delta\.\d+\.{block + 1}\.state[01]"

    return delta_slice([next_state(block) for block in range(len({clock[2] for clock in clocks}))])


def prepare(circuit: Circuit, *, has_parent: bool) -> None:
    """States the assumed bound, and that the parent's state fixes the slots that a link takes from it."""
    for v, variable in enumerate(circuit.variables):
        if variable.column is None and re.fullmatch(PAIR_SUM, variable.name):
            circuit.assumed[v] = ASSUMED_PAIR
    if has_parent:
        circuit.inputs += [column for column, name in enumerate(circuit.columns) if name.startswith(("delta.in.", "delta.kept."))]
