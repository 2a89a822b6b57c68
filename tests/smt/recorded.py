"""Proves with z3 that the recorded verifier's gadgets compute their functions for all hints: python3 tests/smt/recorded.py FILE.

The unit tests of obelysk-gates write FILE, if EXPORT_GADGETS names it. Two facts about fields are assumed: only 0 and 1 solve
b² = b, and the gates have the functions that docs/specification/gates.md gives them. An operation on lists is proved for
one small size.
"""

import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import z3
from recorded_hash import hash_up_to
from recorded_wires import Gadget, Gate, P, Wires, read

SECOND_TYPE_OFFSET = 1_000_000_000


def draw(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The coordinates are the words without their top bits, of which one may equal p and is then skipped."""
    words = [z3.If(word >= 2**31, word - 2**31, word) for word in map(wires.word, gadget.words)]
    claims = [z3.AtMost(*(word == P for word in words), 1)]
    for k, element in enumerate(gadget.elements):
        has_skipped = z3.Or([word == P for word in words[: k + 1]])
        claims.append(wires.equals(element, z3.If(has_skipped, words[k + 1], words[k])))
    return claims


def bits(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The elements are bits, whose number is the word."""
    values = [wires.integer(wires.values[element][0]) for element in gadget.elements]
    are_bits = z3.BoolVal(len(values) == 32 and wires.bits.issuperset(gadget.elements))
    return [are_bits, z3.Sum([bit * 2**k for k, bit in enumerate(values)]) == wires.word(gadget.words[0])]


def token(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The word is a token of the vocabulary, of either type."""
    word = wires.word(gadget.words[0])
    [vocab] = gadget.sizes
    return [z3.Or([z3.And(first <= word, word < first + vocab) for first in (0, SECOND_TYPE_OFFSET)])]


def output(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The words are the two's complement of a number of 30 bits, and the element is that number."""
    low, high = map(wires.word, gadget.words)
    value = z3.If(high == 0, low, low - 2**32)
    return [z3.Or(high == 0, high == 2**32 - 1), value >= -(2**29), value < 2**29, wires.equals(gadget.elements[0], value)]


def with_offset(wires: Wires, gadget: Gadget, expected: Callable[[list[z3.ArithRef], int, int], z3.ArithRef]) -> list[z3.BoolRef]:
    """The elements are an offset `x`, a list and results. `x` fits its bits, and result `j` is `expected(list, x, j)`."""
    bit_count, length = gadget.sizes
    offset, *values = map(wires.element, gadget.elements[: 1 + length])
    results = gadget.elements[1 + length :]
    assert results
    claims = [offset < 2**bit_count]
    for x in range(2**bit_count):
        claims += [z3.Implies(offset == x, wires.equals(result, expected(values, x, j))) for j, result in enumerate(results)]
    return claims


def entry(values: list[z3.ArithRef], index: int) -> z3.ArithRef:
    return values[index] if 0 <= index < len(values) else z3.IntVal(0)


def below(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    return with_offset(wires, gadget, lambda _, x, j: z3.IntVal(int(j < x)))


def shift_down(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    return with_offset(wires, gadget, lambda values, x, j: entry(values, j + x))


def shift_up(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    return with_offset(wires, gadget, lambda values, x, j: entry(values, j - x))


def lengths(wires: Wires, gadget: Gadget) -> list[z3.BoolRef]:
    """The class holds the lengths, as integers."""
    prompt, completion = map(wires.word, gadget.words)
    rows, checked = gadget.sizes
    return [prompt >= 1, completion >= 1, completion <= checked, prompt + completion - 1 <= rows]


CLAIMS: dict[str, Callable[[Wires, Gadget], list[z3.BoolRef]]] = {
    claim.__name__: claim for claim in (draw, bits, token, output, below, shift_down, shift_up, hash_up_to, lengths)
}


def up_to_length_checks(gadget: Gadget) -> Gadget:
    """Drops the gates after the first four equations, which check the lengths. Further gates could only exclude more hints."""
    equations = [gate for gate in gadget.gates if gate.is_equation()][:4]
    last = max(equations[-1].addresses)
    earlier = [gate for gate in gadget.gates if not gate.is_equation() and max(gate.addresses) <= last]
    return replace(gadget, gates=earlier + equations)


def controls(gadget: Gadget) -> list[list[Gate]]:
    """Returns the gadget's gates without equations, in each way that must admit false hints."""
    if gadget.name == "output":
        # An output needs no equations but those of its bits.
        return []
    if gadget.name == "lengths":
        return [[gate for gate in gadget.gates if gate is not own] for own in gadget.gates if own.is_equation()]
    return [[gate for gate in gadget.gates if not gate.is_equation()]]


def answers(gadget: Gadget, gates: list[Gate]) -> Iterator[str]:
    """Yields the solver's answers to whether some hints satisfy these gates and violate a claim."""
    wires = Wires(gates)
    claims = CLAIMS[gadget.name](wires, gadget)
    # Contradictory gates would violate no claim either.
    if wires.solver.check() != z3.sat:
        yield "no hints at all"
    else:
        yield from (str(wires.solver.check(z3.Not(claim))) for claim in claims)


def main() -> int:
    gadgets = [read(line) for line in Path(sys.argv[1]).read_text(encoding="utf-8").splitlines()]
    failures = [f"{name}: not exported" for name in CLAIMS.keys() - {gadget.name for gadget in gadgets}]
    for exported in gadgets:
        start = time.process_time()
        gadget = up_to_length_checks(exported) if exported.name == "lengths" else exported
        if (found := set(answers(gadget, gadget.gates))) != {"unsat"}:
            failures.append(f"{gadget.name}: {', '.join(sorted(found))}")
        if any("sat" not in answers(gadget, gates) for gates in controls(gadget)):
            failures.append(f"{gadget.name}: a control has no false hints")
        print(f"{gadget.name}: {len(gadget.gates)} gates checked in {time.process_time() - start:.1f} s")
    for failure in failures:
        print(f"FAILED {failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
