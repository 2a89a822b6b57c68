"""A span's state oracles, and the claims that its pages and slots are blocks of them."""

from dataclasses import dataclass

from ..constraints.circuit import Circuit, StateColumns
from ..inputs.model import Model
from ..inputs.rows import PAGE_LOG, PAGE_ROWS
from ..outcomes import require
from ..primitives.field import ZERO, Felt, Felts
from ..primitives.integers import ceil_div, lg
from ..primitives.multilinear import eq_table, extension
from ..primitives.transcript import Transcript
from .pages import channel_logs


@dataclass(frozen=True)
class StateTree:
    """A group's own state, or its parent's."""

    name: str
    root: bytes
    text_rows: int  # N or N'


@dataclass(frozen=True)
class StateOracle:
    tree: StateTree
    layers: list[StateColumns]
    rows_by_layer: list[int]

    @property
    def rows(self) -> int:
        return sum(self.rows_by_layer)


def state_oracles(circuit: Circuit, trees: list[StateTree]) -> list[StateOracle]:
    """`trees` has the own state in a link, and then the parent's state if there is one."""
    page_cells = sum(PAGE_ROWS << log for log in channel_logs(circuit.model))
    oracles = []
    for tree, layers in zip(trees, (circuit.own_states, circuit.parent_states), strict=False):
        if layers:
            cells = ceil_div(tree.text_rows, PAGE_ROWS) * page_cells
            rows = [ceil_div(layer.cells or cells, 1 << circuit.model.row_log) for layer in layers]
            oracles.append(StateOracle(tree, layers, rows))
            require(oracles[-1].rows <= 2**22, "a state has too many rows")
    return oracles


def batch_columns(
    transcript: Transcript, model: Model, oracle: StateOracle, column_values: Felts, r: Felts
) -> tuple[list[Felt], Felts, Felt]:
    """Returns Omega, the tile point and the claimed value."""
    values = [column_values[column.index] for layer in oracle.layers for column in layer.columns]
    gamma = transcript.draw_point("state.gamma", lg(len(values)))
    e = min(model.row_log, PAGE_LOG + model.k_blocks.log, *(rule.tail_variables for rule in model.delta_rules))
    require(not model.is_hybrid or oracle.rows << (model.row_log - e) <= 2**22, "a hybrid's state has too many tiles")
    weights = iter(eq_table(gamma))
    tiles: list[Felt] = []
    for layer, rows in zip(oracle.layers, oracle.rows_by_layer, strict=True):
        used = [ZERO] * (layer.first_cell >> e)
        for column in layer.columns:
            weight = next(weights)
            used += [weight * tile_weight for tile_weight in eq_table(r[e : column.variables])]
        tiles += used + [ZERO] * ((rows << (model.row_log - e)) - len(used))
    return tiles, r[:e], extension(values, gamma)
