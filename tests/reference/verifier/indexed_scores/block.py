"""The items of an indexed block. Its only column is the index, and the histogram proves its two entries."""

from ..constraints.expression import Expression, Public
from ..constraints.items import IndexedBlock
from ..decoder.soft_cap import capped
from ..decoder.softmax import Softmax
from ..inputs.features import SoftCap

# Both entries are 0 at this index.
MASKED_INDEX = 2**14 - 1


def add_indexed_block(softmax: Softmax, key_variables: int, score: Expression, mask: Public, cap: SoftCap | None) -> IndexedBlock:
    """The caller must still add both entries to the sums of the softmax's rows."""
    circuit = softmax.per_row.circuit
    g = softmax.g
    over = circuit.over(softmax.per_row.variables + key_variables)
    index = over.column()
    remainder = ((softmax.normaliser - index) << g) + (2**g - 1) - capped(over, score, cap)
    over.in_range(remainder, g, mask=mask)
    if not mask.values.all():
        over.zero((1 - mask) * (index - MASKED_INDEX))
    block = IndexedBlock(index, softmax.exp_table, weight=circuit.entry(), before=circuit.entry())
    circuit.indexed_blocks.append(block)
    return block
