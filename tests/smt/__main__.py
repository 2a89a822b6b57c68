"""Proves with z3 that every gadget of the exported circuits has at most one witness: python3 tests/smt CIRCUITS.jsonl.

It also shows that lean layers, short blocks, the layers of links and indexed scores admit the values of those circuits, and that
the sums of fine attention and of the delta rule do not wrap.

Exits with 1 if a gadget has two witnesses or exceeds its bound, the solver gives no answer, a column belongs to no gadget, a
variant differs from its original, or a control passes.
"""

import argparse
import collections
import gc
import itertools
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import circuits
import delta_gadgets
import delta_sums
import fine
import gadgets
import indexed
import lean
import links
import short_block
import z3
from circuits import Circuit, Equation, HybridSlice, IndexedLayer, Interval, Link, Variant
from gadgets import Gadget
from query import Query, UnsupportedError, Witness
from variants import MismatchError

# The limit of one query, in z3's own units of work. Unlike a time limit, it gives the same result on a busy machine.
MAX_WORK = 500_000_000
MAX_FAILURES = 20
LEAN = "lean"
SHORT = "short"
# The control of short blocks drops a real row, so it must differ from its original.
TOO_SHORT = "too short"
LINK = "link"
FALSE_LINK = "false link"
INDEXED = "indexed"
DELTA_CHUNK = "chunk of the delta rule"
DELTA_BOUNDS = "bounds of the delta rule"
FINE = "with fine attention"
COMPARISONS = {LEAN: lean.check, SHORT: short_block.check, TOO_SHORT: short_block.check}


@dataclass(frozen=True)
class Instance:
    """Cells of one gadget that equations connect, such as those of one token and channel."""

    circuit: Circuit
    cells: list[int]
    equations: list[Equation]

    def add_witness(self, query: Query) -> Witness:
        return Witness(query, self.circuit, self.cells, self.equations)

    def with_input_constraints(self) -> "Instance":
        inputs = set[int]().union(*(equation.variables for equation in self.equations)) - set(self.cells)
        constraints = [e for e in self.circuit.equations if e.table is None and e.variables <= inputs]
        return Instance(self.circuit, self.cells, self.equations + constraints)

    def __str__(self) -> str:
        first = self.circuit.variables[self.cells[0]]
        return f"row {first.row} of {first.name} in {self.circuit}"


def gadgets_of(circuit: Circuit) -> list[Gadget]:
    if circuit.segment == "embed":
        return gadgets.EMBEDDING
    if circuit.segment == "head":
        return gadgets.HEAD if circuit.stated_token is not None else gadgets.HEAD_WITH_HIDDEN_TEXT
    return gadgets.LAYER


def matching(circuit: Circuit, pattern: str) -> set[int]:
    compiled = re.compile(pattern)
    return {column for column, name in enumerate(circuit.columns) if compiled.fullmatch(name)}


def instances(circuit: Circuit, cells: set[int], fixed_columns: set[int]) -> list[Instance]:
    """Splits the cells into groups that share no equation. Equations that read anything else that is not fixed are left out."""
    readable = cells | {v for v, variable in enumerate(circuit.variables) if variable.reads <= fixed_columns}
    usable = [e for e in circuit.equations if not cells.isdisjoint(e.variables) and e.variables <= readable]
    group_of = {cell: {cell} for cell in cells}
    for equation in usable:
        own = equation.variables & cells
        if not own <= group_of[min(own)]:
            merged = set[int]().union(*(group_of[cell] for cell in own))
            group_of.update(dict.fromkeys(merged, merged))
    found = {min(group): Instance(circuit, sorted(group), []) for group in group_of.values()}
    for equation in usable:
        found[min(group_of[min(equation.variables & cells)])].equations.append(equation)
    return [found[first] for first in sorted(found)]


def inductive_instances(circuit: Circuit, cells: set[int], fixed_columns: set[int]) -> list[Instance]:
    """Gives each equation to the last row of the cells that it reads. Earlier rows are then inputs."""
    found = {row: Instance(circuit, [], []) for row in sorted({circuit.variables[cell].row for cell in cells})}
    for cell in sorted(cells):
        found[circuit.variables[cell].row].cells.append(cell)
    own_columns = frozenset[int]().union(*(circuit.variables[cell].reads for cell in cells))
    # A sum may read the gadget's own columns. A cell of these beyond the exported rows is no input.
    readable = cells | {
        v
        for v, variable in enumerate(circuit.variables)
        if variable.reads - (own_columns if variable.column is None else set()) <= fixed_columns
    }
    for equation in circuit.equations:
        if (own := equation.variables & cells) and equation.variables <= readable:
            found[max(circuit.variables[cell].row for cell in own)].equations.append(equation)
    return list(found.values())


class Checker:
    """Collects the results of all circuits. Equal queries are solved once."""

    def __init__(self) -> None:
        self.answers: dict[str, str] = {}
        self.failures: list[str] = []
        self.proved: dict[str, set[str]] = collections.defaultdict(set)
        self.ambiguous_in_control: set[str] = set()
        self.stated_tokens: dict[str, list[Instance]] = collections.defaultdict(list)
        self.variants: collections.Counter[str] = collections.Counter()
        self.indexed_shifts: set[tuple[int, bool]] = set()

    def solve(self, query: Query) -> str:
        text = query.text()
        if text not in self.answers:
            solver = z3.SimpleSolver(ctx=z3.Context())
            # The older simplex solver answers these queries in a fraction of the default's time.
            solver.set("arith.solver", 2)
            solver.set("rlimit", MAX_WORK)
            solver.from_string(text)
            self.answers[text] = str(solver.check())
        return self.answers[text]

    def expect_unsatisfiable(self, query: Query, gadget: Gadget, instance: Instance) -> None:
        answer = self.solve(query)
        if answer == "unsat":
            if not instance.circuit.control:
                self.proved[gadget.name].add(query.text())
        elif answer == "sat" and instance.circuit.control:
            self.ambiguous_in_control.add(gadget.name)
        else:
            self.failures.append(f"{gadget.name}: {'two witnesses' if answer == 'sat' else 'no answer'} for {instance}")

    def check_instance(self, gadget: Gadget, instance: Instance, outputs: list[int]) -> None:
        if gadget.constrained_inputs:
            instance = instance.with_input_constraints()
        query = Query(gadget.bounded_inputs, needs_zeros=gadget.needs_zeros)
        first = instance.add_witness(query)
        # Contradictory equations would have no second witness either.
        if self.solve(query) != "sat":
            self.failures.append(f"{gadget.name}: no witness at all was found for {instance}")
        query.require(instance.add_witness(query).differs_from(first, outputs))
        self.expect_unsatisfiable(query, gadget, instance)
        if gadget.bound is not None:
            self.prove_bound(gadget, instance, outputs, gadget.bound)

    def prove_bound(self, gadget: Gadget, instance: Instance, outputs: list[int], bound: Interval) -> None:
        query = Query(gadget.bounded_inputs)
        query.require(instance.add_witness(query).leaves(bound, outputs))
        if self.solve(query) == "unsat":
            instance.circuit.intervals.update(dict.fromkeys(outputs, bound))
        else:
            self.failures.append(f"{gadget.name}: the bound {bound} was not proved for {instance}")

    def check_circuit(self, circuit: Circuit, listed: list[Gadget]) -> None:
        fixed = set(circuit.inputs)
        # Multiplicities only count lookups. No equation reads them.
        covered = fixed | set(circuit.multiplicities)
        read = set[int]().union(*(equation.variables for equation in circuit.equations))
        for gadget in listed:
            columns = matching(circuit, gadget.columns) - fixed
            scratch = matching(circuit, gadget.scratch)
            padded = matching(circuit, gadget.padded)
            if not columns | scratch:
                continue
            own = columns | scratch | (matching(circuit, gadget.reused) & fixed)
            cells = {
                v for v, cell in enumerate(circuit.variables) if cell.column in own and (v in read or cell.column not in padded)
            }
            if gadget.rows:
                cells = {v for v in cells if circuit.variables[v].row < gadget.rows}
            for instance in (inductive_instances if gadget.inductive else instances)(circuit, cells, fixed):
                try:
                    self.check_instance(gadget, instance, [v for v in instance.cells if circuit.variables[v].column in columns])
                except UnsupportedError as error:
                    self.failures.append(f"{gadget.name}: cannot state {error}, for {instance}")
                if gadget is gadgets.NEXT_TOKEN:
                    self.stated_tokens[f"{circuit}, {instance.cells[0]}"].append(instance)
            checked = columns & {circuit.variables[v].column for v in cells}
            # A later sum could read the free cells of a padded column, so such a column does not count as fixed.
            fixed |= checked - padded
            covered |= checked | scratch
        for column, name in enumerate(circuit.columns):
            if column not in covered:
                self.failures.append(f"no query covers the column {name} in {circuit}: add it to tests/smt/gadgets.py")

    def check_stated_tokens(self) -> None:
        """Heads that state different next tokens must not both have a witness for the same logits."""
        pairs = [pair for heads in self.stated_tokens.values() for pair in itertools.combinations(heads, 2)]
        if not pairs:
            self.failures.append("no two heads with different tokens were exported")
        for one, other in pairs:
            query = Query(bounded_inputs=False)
            one.add_witness(query)
            other.add_witness(query)
            self.expect_unsatisfiable(query, gadgets.NEXT_TOKEN, one)

    def check_variant(self, variant: Variant) -> None:
        self.variants[variant.change] += 1
        try:
            COMPARISONS[variant.change](variant)
        except MismatchError as error:
            if variant.change != TOO_SHORT:
                self.failures.append(f"{variant.change}: {error}, for {variant.original}")
        else:
            if variant.change == TOO_SHORT:
                self.failures.append("a short block that drops a real row equals its original")
        if fine.is_fine(variant.changed):
            self.variants[f"{variant.change} {FINE}"] += 1
            # A short block's sums are columns, and the comparison has just shown that they are the original's.
            if variant.change == LEAN:
                self.check_fine_sums(variant.changed)

    def check_link(self, link: Link) -> None:
        self.variants[FALSE_LINK if link.control else LINK] += 1
        try:
            links.check(link)
        except MismatchError as error:
            if not link.control:
                self.failures.append(f"{LINK}: {error}, for {link.own}")
        else:
            if link.control:
                self.failures.append(f"a control of links passes: {link.own}")
        if fine.is_fine(link.own):
            self.variants[f"{LINK} {FINE}"] += 1
            self.check_fine_sums(link.own)

    def check_indexed(self, layer: IndexedLayer) -> None:
        self.variants[INDEXED] += 1
        try:
            self.indexed_shifts.add((indexed.check(layer), fine.is_fine(layer.changed)))
        except MismatchError as error:
            self.failures.append(f"{INDEXED}: {error}, for {layer.changed}")

    def check_hybrid(self, item: HybridSlice) -> None:
        try:
            if item.is_multiplied_out:
                self.variants[DELTA_CHUNK] += 1
                delta_sums.check_chunk(item.circuit)
                return
            if item.has_parent:
                self.variants[DELTA_BOUNDS] += 1
                delta_sums.check_bounds(item.circuit)
        except MismatchError as error:
            self.failures.append(f"delta rule: {error}, for {item.circuit}")
            return
        for circuit in filter(None, (item.circuit, item.control)):
            delta_gadgets.prepare(circuit, has_parent=item.has_parent)
            self.check_circuit(circuit, delta_gadgets.gadgets_of(circuit))

    def check_fine_sums(self, circuit: Circuit) -> None:
        try:
            fine.check(circuit)
        except MismatchError as error:
            self.failures.append(f"fine attention: {error}, for {circuit}")

    def check(self, exported: Iterable[Circuit | Variant | Link | IndexedLayer | HybridSlice]) -> None:
        for item in exported:
            if isinstance(item, Variant):
                self.check_variant(item)
            elif isinstance(item, Link):
                self.check_link(item)
            elif isinstance(item, IndexedLayer):
                self.check_indexed(item)
            elif isinstance(item, HybridSlice):
                self.check_hybrid(item)
            else:
                self.check_circuit(item, gadgets_of(item))
            if len(self.failures) >= MAX_FAILURES:
                return
        self.check_stated_tokens()
        listed = (
            gadgets.EMBEDDING + gadgets.LAYER + gadgets.HEAD + gadgets.HEAD_WITH_HIDDEN_TEXT + delta_gadgets.delta_slice([""])
        )
        self.failures += [f"{name}: nothing was proved" for name in sorted({g.name for g in listed} - self.proved.keys())]
        changes = [
            *COMPARISONS,
            LINK,
            FALSE_LINK,
            DELTA_CHUNK,
            DELTA_BOUNDS,
            *(f"{change} {FINE}" for change in (LEAN, SHORT, LINK)),
        ]
        self.failures += [f"no variant is {change}" for change in changes if change not in self.variants]
        if self.indexed_shifts != set(itertools.product(indexed.SHIFTS, (False, True))):
            self.failures.append(f"{INDEXED}: the proved pairs of a shift and fine attention are {sorted(self.indexed_shifts)}")
        expected = sorted(gadgets.AMBIGUOUS_IN_CONTROL | delta_gadgets.AMBIGUOUS_IN_CONTROL)
        if sorted(self.ambiguous_in_control) != expected:
            self.failures.append(f"the control has two witnesses in {sorted(self.ambiguous_in_control)}, expected {expected}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("circuits", type=Path, help="the output of the example export_circuits")
    # The equations are millions of small objects without cycles, which the default would scan again and again.
    gc.set_threshold(1_000_000)
    checker = Checker()
    with parser.parse_args().circuits.open(encoding="utf-8") as lines:
        checker.check(circuits.read(lines))
    for name, queries in checker.proved.items():
        print(f"{name}: {len(queries)} distinct queries are unsatisfiable")
    print(f"compared with their originals: {', '.join(f'{count} {change}' for change, count in checker.variants.items())}")
    print(f"control: second witnesses found for {', '.join(sorted(checker.ambiguous_in_control)) or 'nothing'}")
    for failure in checker.failures[:MAX_FAILURES]:
        print(f"FAILED {failure}", file=sys.stderr)
    return 1 if checker.failures else 0


if __name__ == "__main__":
    sys.exit(main())
