"""Finds the wires whose values the fixed columns determine, and checks those that gates trust."""

import numpy as np

from ..gates.rows import BYTES, COORDINATES, GUMBEL, Gate
from ..outcomes import require
from ..primitives.integers import Array
from .ports import WiredBlock

NOT_CONSTANT = -1


class Constants:
    """The blocks must have passed `check_wires`."""

    def __init__(self, blocks: list[WiredBlock], end: int) -> None:
        self.blocks = blocks
        self.values = np.full(end, NOT_CONSTANT)  # of the wires that are `0·0 + k·1`
        for block in blocks:
            if block.coefficients is not None:
                a, b, c, result = block.ports
                rows = (a.addresses == 0) & (b.addresses == 0) & (c.addresses == 1) & result.writes
                self.values[result.addresses[rows]] = block.coefficients[rows]

    def joined_by(self, gate: Gate) -> dict[int, list[int]]:
        """Returns the wires that this kind of gate joins from four constants, with those parts."""
        joined: dict[int, list[int]] = {}
        for block in self.blocks:
            if block.gate is gate:
                whole, *ports = block.ports
                parts: Array = np.stack([self.values[port.addresses] for port in ports], axis=1)
                rows = whole.writes & (parts != NOT_CONSTANT).all(axis=1)
                joined |= zip(whole.addresses[rows].tolist(), parts[rows].tolist(), strict=True)
        return joined

    def words(self) -> set[int]:
        return {sum(byte << 8 * k for k, byte in enumerate(parts)) for parts in self.joined_by(BYTES).values()}

    def check_scales(self) -> None:
        """The Gumbel gate takes the products of its scale on trust."""
        elements = self.joined_by(COORDINATES) | {0: [0, 0, 0, 0]}
        for block in self.blocks:
            if block.gate is GUMBEL:
                for address in np.unique(block.ports[1].addresses).tolist():
                    require(address in elements, "a scale of noise is not a constant")
                    scale, *products = elements[address]
                    require(products == [(scale << shift) % 2**20 for shift in (0, 8, 16)], "a scale of noise has false products")
