"""Checks that the bus gives every wire one value, which its gate computes from earlier wires."""

import numpy as np

from ..gates.bus import PUBLIC_WIRES
from ..outcomes import require
from ..primitives.field import P
from ..primitives.integers import Array
from .ports import FIRST_WIRE, OUTPUT_ADDRESSES, WiredBlock, WiredPort


def check_wires(blocks: list[WiredBlock]) -> int:
    """Returns the first address that no wire has."""
    ports = [port for block in blocks for port in block.ports]
    end = check_writers(ports)
    check_numerators(ports, count_readers(ports, end))
    for block in blocks:
        check_order(block)
    check_words(ports, end)
    return end


def check_writers(ports: list[WiredPort]) -> int:
    """Two writers could give their readers different values, and a gate that writes a relation could add tuples to it."""
    written = np.concatenate([port.addresses[port.writes] for port in ports])
    end = FIRST_WIRE + len(written)
    require(bool(((written >= FIRST_WIRE) & (written < end)).all()), "a gate writes an address that is not a wire's")
    require(bool((np.bincount(written) <= 1).all()), "a wire has two writers")
    return end


def count_readers(ports: list[WiredPort], end: int) -> Array:
    read = np.concatenate([port.addresses[port.reads] for port in ports])
    # As many different addresses are written as there are wires, so every wire has a writer.
    has_writer = (read < PUBLIC_WIRES) | ((read >= FIRST_WIRE) & (read < end))
    require(bool(has_writer.all()), "a gate reads an address that is not a wire's")
    readers = np.bincount(read, minlength=end)
    require(bool(readers[OUTPUT_ADDRESSES].all()), "no gate reads a word of the output")
    return readers


def check_numerators(ports: list[WiredPort], readers: Array) -> None:
    for port in ports:
        balances = (port.numerators[port.writes] + readers[port.addresses[port.writes]]) % P
        require(not balances.any(), "a writer's numerator is not minus its number of readers")
        require(not port.numerators[~port.reads & ~port.writes].any(), "a padding row has a numerator")


def check_order(block: WiredBlock) -> None:
    """Addresses rise along every path through the gates, so no path can return to its wire."""
    last_read = np.zeros_like(block.ports[0].addresses)
    for port in block.ports:
        np.maximum(last_read, port.addresses, out=last_read, where=port.reads)
    for port in block.ports:
        require(not (port.writes & (port.addresses <= last_read)).any(), "a wire may depend on itself")


def check_words(ports: list[WiredPort], end: int) -> None:
    """Every port for a word checks the range of what it writes, but some trust what they read."""
    is_word = np.arange(end) < PUBLIC_WIRES
    word_ports = [port for port in ports if port.is_word]
    for port in word_ports:
        is_word[port.addresses[port.writes]] = True
    for port in word_ports:
        require(bool(is_word[port.addresses[port.reads]].all()), "a port for a word reads a wire whose range nothing checks")
