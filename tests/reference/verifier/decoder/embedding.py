"""The embedding: public selections of rows of the token and position matrices."""

from ..constraints.circuit import Circuit
from ..constraints.expression import Total
from ..constraints.interval import signed
from ..constraints.items import RHO, Select
from ..inputs.rows import Rows
from ..tables import lookup
from .boundary import send
from .stream import Limbs, join
from .weights import dense_product


def add_embedding(circuit: Circuit, rows: Rows) -> None:
    model = circuit.model
    channels = model.stream_blocks
    over = circuit.over(rows.tau + channels.log)
    token_matrices = circuit.matrix_blocks(model.padded_inputs(model.vocabulary), channels)
    position_matrices = circuit.matrix_blocks(model.padded_inputs(model.positions), channels) if model.learned_positions else []
    for t, block in enumerate(rows.blocks):
        ids = Select(RHO[: rows.tau], [(r, row.token) for r, row in enumerate(block) if row.token is not None])
        positions = Select(RHO[: rows.tau], [(r, row.position) for r, row in enumerate(block) if row.token is not None])
        x = Limbs([], model.stream_bits)
        for i in range(channels.count):
            limbs = dict(enumerate(over.columns(3)))
            over.lookup(lookup.two_bytes(), limbs[0], limbs[1])
            over.bound(limbs[2], signed(model.stream_bits - 16))
            embedded = [dense_product(circuit, ids, token_matrices[i])]
            if model.learned_positions:
                embedded.append(dense_product(circuit, positions, position_matrices[i]))
            over.zero(join(limbs) - Total(embedded))
            x.blocks.append(limbs)
        send(circuit, t, x, model.epsilon_before(0))
