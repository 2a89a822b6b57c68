"""Shows that a circuit with a short block has the original's equations for every real row of that block, and no others.

Products are multiplied out, so this includes the weights and boundary cells that each equation reads. The short circuit then
has exactly the original's witnesses, without the dropped cells.
"""

from circuits import Variant
from variants import Cell, Fact, Terms, collect, facts, linear, require


def substitute(fact: Fact, values: dict[Cell, Terms]) -> Fact:
    def expand(entry: Terms) -> Terms:
        expanded = []
        for monomial, coefficient in entry:
            products = [(tuple(cell for cell in monomial if cell not in values), coefficient)]
            for cell in monomial:
                if cell in values:
                    products = [(left + right, a * b) for left, a in products for right, b in values[cell]]
            expanded += products
        return collect(expanded)

    return fact if values.keys().isdisjoint(fact.cells) else Fact(fact.table, tuple(map(expand, fact.entries)))


def without(given: list[Fact], values: dict[Cell, Terms]) -> set[Fact]:
    """Replaces cells by values that constraints give them, and leaves out the constraints that then say 0 = 0."""
    return {substitute(fact, values) for fact in given} - {Fact(None, (linear({}),))}


def definitions(given: list[Fact], added_columns: set[str]) -> dict[Cell, Terms]:
    """Solves for the cells of the columns that shortening adds for sums and gains. Their relations come last."""
    found = {}
    for constraint in (fact for fact in given if fact.table is None):
        (terms,) = constraint.entries
        match [term for term in terms if any(cell.name in added_columns for cell in term[0])]:
            case [((cell,), 1)]:
                found[cell] = frozenset((monomial, -coefficient) for monomial, coefficient in terms if monomial != (cell,))
    return found


def check(variant: Variant) -> None:
    lost_variables = dict(zip(variant.changed.columns, variant.dropped, strict=True))
    require(any(lost_variables.values()), "no column is shortened")

    def is_dropped(cell: Cell) -> bool:
        return cell.row & lost_variables.get(cell.name, 0) != 0

    short_facts = facts(variant.changed)
    short = without(short_facts, definitions(short_facts, set(variant.changed.columns) - set(variant.original.columns)))

    # The original's sums over keys include dropped keys, whose weights its masks force to 0.
    original_facts = facts(variant.original)
    single_cells = [min(fact.cells) for fact in original_facts if fact.table is None and len(fact.entries[0]) == 1 and fact.cells]
    stated = set(original_facts)
    zeros = {cell: linear({}) for cell in single_cells if is_dropped(cell) and Fact(None, (linear({cell: 1}),)) in stated}
    original = without(original_facts, zeros)

    for fact in short - original:
        require(False, f"only the short circuit has {fact}")
    for fact in original - short:
        # The original also caps the scores of dropped keys. That defines only cells which no remaining equation reads.
        require(any(is_dropped(cell) and ".cap." in cell.name for cell in fact.cells), f"the short circuit lacks {fact}")
