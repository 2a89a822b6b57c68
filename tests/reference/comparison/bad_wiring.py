"""Each kind of bad wiring, made from the columns of a step that has all gates. Most faults pass every check but one."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from verifier.gates.block import Block, Port
from verifier.gates.bus import Address
from verifier.gates.circuit import GateCircuit
from verifier.gates.rows import BYTES, COORDINATES, ENCODE, GUMBEL, MIX, MULTIPLY_AND_ADD, PHILOX, XOR, Gate
from verifier.primitives.field import P
from verifier.primitives.integers import Array
from verifier.wiring.columns import FixedColumns
from verifier.wiring.ports import FIRST_WIRE, PADDING_ADDRESS

# The number of words that each of these gates reads. It is repeated here, so that a port which the checker forgets is noticed.
WORDS_READ = {XOR: 3, MIX: 6, PHILOX: 6, GUMBEL: 1}


@dataclass(frozen=True)
class Fault:
    name: str
    reason: str
    columns: FixedColumns


@dataclass(frozen=True)
class Pin:
    """One port of one row."""

    block: Block
    row: int
    index: int

    @property
    def port(self) -> Port:
        return self.block.ports[self.index]

    def sibling(self, index: int) -> "Pin":
        return Pin(self.block, self.row, index)


class Editor:
    """A copy of some columns."""

    def __init__(self, circuit: GateCircuit, columns: FixedColumns) -> None:
        self.circuit = circuit
        self.columns = {column: cells.copy() for column, cells in columns.items()}

    def pins(self, gate: Gate, index: int) -> list[Pin]:
        blocks = (block for own, block in self.circuit.blocks if own is gate)
        return [Pin(block, row, index) for block in blocks for row in range(1 << block.variables)]

    def address(self, pin: Pin) -> int:
        return int(self.columns[pin.port.address][pin.row]) + pin.port.offset

    def numerators(self, port: Port) -> Array:
        return self.columns[port.numerator] if port.numerator else np.ones_like(self.columns[port.address])

    def numerator(self, pin: Pin) -> int:
        return int(self.numerators(pin.port)[pin.row])

    def writers(self, gate: Gate, index: int) -> list[Pin]:
        return [
            pin
            for pin in self.pins(gate, index)
            if self.address(pin) >= FIRST_WIRE + pin.port.offset and self.numerator(pin) != 1
        ]

    def writer_of(self, address: int, gate: Gate, index: int) -> Pin:
        return next(pin for pin in self.writers(gate, index) if self.address(pin) == address)

    def readers(self) -> Counter[int]:
        ports = (port for _, block in self.circuit.blocks for port in block.ports)
        return Counter(int(a) + port.offset for port in ports for a in self.columns[port.address][self.numerators(port) == 1])

    def with_numerator(self, pin: Pin, numerator: int) -> FixedColumns:
        self.numerators(pin.port)[pin.row] = numerator % P
        return self.columns

    def with_address(self, pin: Pin, address: int) -> FixedColumns:
        """Also gives every writer its new number of readers."""
        self.columns[pin.port.address][pin.row] = address
        readers = self.readers()
        for _, block in self.circuit.blocks:
            for port in (port for port in block.ports if not port.offset):
                numerators = self.numerators(port)
                for row in np.flatnonzero(numerators != 1):
                    numerators[row] = -readers[int(self.columns[port.address][row])] % P
        return self.columns


def faults(circuit: GateCircuit, columns: FixedColumns) -> Iterator[Fault]:
    honest = Editor(circuit, columns)
    for kind in (bad_writers, bad_readers, bad_numerators, cycles, unchecked_words, bad_scales, false_tables):
        yield from kind(honest)


def edit(honest: Editor) -> Editor:
    return Editor(honest.circuit, honest.columns)


def bad_writers(honest: Editor) -> Iterator[Fault]:
    unread = next(pin for pin in honest.writers(BYTES, 1) if honest.numerator(pin) == 0)
    for name, other in (("a gate of the same kind", (BYTES, 2)), ("the last result of a mix gate", (MIX, 9))):
        address = honest.address(honest.writers(*other)[-1])
        yield Fault(f"a second writer beside {name}", "two writers", edit(honest).with_address(unread, address))
    for address in (1, 2, Address.XOR, Address.GUMBEL):
        yield Fault(f"a writer of address {address}", "writes an address", edit(honest).with_address(unread, address))


def bad_readers(honest: Editor) -> Iterator[Fault]:
    checks = [pin for pin in honest.pins(MULTIPLY_AND_ADD, 3) if honest.numerator(pin) == 1]
    for address in (Address.LIMB, PADDING_ADDRESS, 2**20, Address.TEN_BITS):
        yield Fault(
            f"a reader of address {address}", "reads an address", edit(honest).with_address(checks[0].sibling(2), address)
        )
    for address in (2, 9):
        output = next(pin for pin in checks if honest.address(pin) == address)
        yield Fault(f"a free output at {address}", "word of the output", edit(honest).with_address(output, 10))


def bad_numerators(honest: Editor) -> Iterator[Fault]:
    for gate, index in (
        (MULTIPLY_AND_ADD, 3),
        (COORDINATES, 4),
        (ENCODE, 1),
        (BYTES, 0),
        (XOR, 3),
        (MIX, 6),
        (PHILOX, 9),
        (GUMBEL, 2),
    ):
        pin = next(pin for pin in honest.writers(gate, index) if honest.numerator(pin))
        for numerator in (0, honest.numerator(pin) - 1):
            name = f"{gate.steps.__name__} writes with the numerator {numerator}"
            yield Fault(name, "number of readers", edit(honest).with_numerator(pin, numerator))
    # The four results of a mix gate share a numerator.
    last_result = honest.address(honest.writers(MIX, 9)[0])
    columns = edit(honest).with_address(honest.writers(XOR, 3)[-1].sibling(0), last_result)
    yield Fault("one result of a mix gate is read twice", "number of readers", columns)
    padding = next(pin for pin in honest.pins(XOR, 3) if honest.address(pin) == PADDING_ADDRESS)
    yield Fault("a padding row writes", "padding row", edit(honest).with_numerator(padding, -1))


def cycles(honest: Editor) -> Iterator[Fault]:
    first, second, *_ = honest.writers(MULTIPLY_AND_ADD, 3)
    yield Fault("a gate reads its result", "depend on itself", edit(honest).with_address(first.sibling(2), honest.address(first)))
    editor = edit(honest)
    editor.with_address(second.sibling(0), honest.address(first))
    yield Fault("two gates read each other", "depend on itself", editor.with_address(first.sibling(1), honest.address(second)))
    element = honest.writers(COORDINATES, 0)[0]
    columns = edit(honest).with_address(element.sibling(4), honest.address(element))
    yield Fault("an element is its own coordinate", "depend on itself", columns)


def unchecked_words(honest: Editor) -> Iterator[Fault]:
    # It is a byte of the first hint, so it precedes all these gates.
    byte = honest.address(honest.writers(BYTES, 1)[0])
    for gate, count in WORDS_READ.items():
        last = honest.writers(gate, count + (gate is GUMBEL))[-1]
        for index in range(count):
            editor = edit(honest)
            # A mix gate's result that lost its reader would be refused for its numerator, so a padding row takes its place.
            padding = next(pin for pin in honest.pins(XOR, 3) if honest.address(pin) == PADDING_ADDRESS)
            editor.with_address(padding.sibling(0), honest.address(last.sibling(index)))
            columns = editor.with_address(last.sibling(index), byte)
            yield Fault(f"{gate.steps.__name__} reads a byte as its word {index}", "range nothing checks", columns)
    for gate, index in ((MULTIPLY_AND_ADD, 3), (COORDINATES, 0), (COORDINATES, 1), (GUMBEL, 2)):
        padding = next(pin for pin in honest.pins(XOR, 3) if honest.address(pin) == PADDING_ADDRESS)
        columns = edit(honest).with_address(padding.sibling(1), honest.address(honest.writers(gate, index)[0]))
        yield Fault(f"port {index} of {gate.steps.__name__} is read as a word", "range nothing checks", columns)


def bad_scales(honest: Editor) -> Iterator[Fault]:
    scale = honest.writers(GUMBEL, 2)[-1].sibling(1)
    hint = honest.address(honest.writers(BYTES, 0)[0])
    yield Fault("a hint as a scale", "not a constant", edit(honest).with_address(scale, hint))
    element = honest.writer_of(honest.address(scale), COORDINATES, 0)
    for index in range(1, 5):
        constant = honest.writer_of(honest.address(element.sibling(index)), MULTIPLY_AND_ADD, 3)
        yield Fault(f"a hint in a scale's part {index}", "not a constant", edit(honest).with_address(constant.sibling(2), hint))
        editor = edit(honest)
        assert constant.block.coefficient
        editor.columns[constant.block.coefficient][constant.row] += 1
        yield Fault(f"a scale's part {index} is false", "false products", editor.columns)


def false_tables(honest: Editor) -> Iterator[Fault]:
    for index, column in enumerate(honest.circuit.byte_table):
        editor = edit(honest)
        editor.columns[column][index * 5_957] ^= 1
        yield Fault(f"a false cell in the byte table's column {index}", "byte table", editor.columns)
