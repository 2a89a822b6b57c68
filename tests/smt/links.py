"""Checks what is new in the layer of a link of a continued proof (docs/specification/continued.md).

Such a layer has many witnesses, because the cells of its pages after the text are free. So this compares equations instead:

- The equations that read a new page say exactly that it has the inherited rows, and then the own keys and values.
- Each real row has a softmax over exactly the inherited keys in its window. All other cells of a page have the weight 0.
- With fine attention, every value of a page that is seen has exactly the equations that split an own value.
- In a short text, the real rows have exactly the equations of one proof of the whole text, if the inherited pages hold that
  proof's keys and values. So no free cell affects them, and they have one witness if that proof has.
"""

import re

from circuits import Link
from short_block import substitute, without
from variants import Cell, Fact, collect, facts, linear, require

PAGE_LOG = 9
PAGE = 1 << PAGE_LOG
PAGE_COLUMN = re.compile(r"page\.(\d+)\.(\d+)\.(inherited|state)")
# Their groups are the page, if any, and the block of values.
OWN_COARSE_COLUMN = re.compile(r"v\.(\d+)\.coarse")
PAGE_COARSE_COLUMN = re.compile(r"page\.(\d+)\.v\.(\d+)\.coarse")
# Its groups are the block of keys, the block of heads and the kind of column.
SCORE_COLUMN = re.compile(r"score\.0\.(\d+)\.(\d+)\.(.+)")


def page_cell(kind: str, block: int, token: int, channel: int) -> Cell:
    return Cell(f"page.{token // PAGE}.{block}.{kind}", token % PAGE + channel * PAGE)


def reads_new_page(fact: Fact) -> bool:
    return any(cell.name.endswith(".state") for cell in fact.cells)


def equality(one: Cell, other: Cell) -> Fact:
    return Fact(None, (linear({one: 1, other: -1}),))


def check_state(link: Link, given: list[Fact]) -> list[str]:
    """Returns the column of own keys or values that each block of a page holds."""
    found = {fact for fact in given if reads_new_page(fact)}
    sources = []
    expected = set()
    for block, log in enumerate(link.block_logs):
        first = page_cell("state", block, link.inherited, 0)
        names = [cell.name for fact in found if first in fact.cells for cell in fact.cells - {first}]
        require(len(names) == 1, f"{first} does not equal one other cell")
        sources.append(names[0])
        for channel in range(1 << log):
            for token in range(link.inherited // PAGE * PAGE, link.end):
                new = page_cell("state", block, token, channel)
                if token < link.inherited:
                    expected.add(equality(new, page_cell("inherited", block, token, channel)))
                else:
                    expected.add(equality(Cell(names[0], token - link.inherited + (channel << link.block_log)), new))
    for fact in found ^ expected:
        require(False, f"the state {'has' if fact in found else 'lacks'} {fact}")
    return sources


def splits(fact: Fact, column: re.Pattern[str]) -> bool:
    """Returns whether the equation reads such a column of coarse values, and is not one of the mix."""
    names = [cell.name for cell in fact.cells]
    return any(map(column.fullmatch, names)) and not any(name.startswith("mix.") for name in names)


def check_splits(link: Link, sources: list[str], given: list[Fact]) -> None:
    """The solver shows that an own value has one split, whatever the value is. So has any cell with the same equations."""
    own_splits = [fact for fact in given if splits(fact, OWN_COARSE_COLUMN)]
    expected = set()
    for column in filter(None, map(PAGE_COARSE_COLUMN.fullmatch, link.own.columns)):
        coarse = Cell(f"v.{column[2]}.coarse", 0)
        own = [fact for fact in own_splits if coarse in fact.cells]
        values = set[Cell]().union(*(fact.cells for fact in own)) - {coarse}
        require(len(values) == 1 and min(values).name in sources, f"{coarse} does not split one value of the state")
        (value,) = values
        block = sources.index(value.name)
        for row in range(PAGE << link.block_logs[block]):
            cells = {coarse: Cell(column[0], row), value: Cell(f"page.{column[1]}.{block}.inherited", row)}
            expected |= {substitute(fact, {old: linear({new: 1}) for old, new in cells.items()}) for fact in own}
    found = {fact for fact in given if splits(fact, PAGE_COARSE_COLUMN)}
    for fact in found ^ expected:
        require(False, f"the split of a page {'has' if fact in found else 'lacks'} {fact}")


def zero_cells(given: list[Fact]) -> set[Cell]:
    """Returns the cells of the softmax that a mask forces to 0."""
    single = [min(fact.cells) for fact in given if fact.table is None and len(fact.entries[0]) == 1 and fact.cells]
    stated = set(given)
    return {cell for cell in single if SCORE_COLUMN.fullmatch(cell.name) and Fact(None, (linear({cell: 1}),)) in stated}


def check_masks(link: Link, given: list[Fact]) -> None:
    zeros = zero_cells(given)
    # An index is read only by the lookups of a key that is not masked.
    looked_up = {cell for fact in given if fact.table for cell in fact.cells if cell.name.endswith(".index")}
    columns = set(link.own.columns)
    groups = {match[2] for name in columns if (match := SCORE_COLUMN.fullmatch(name))}
    require(bool(groups), "there are no scores")
    for group in groups:
        for token in range(-(-link.inherited // PAGE) * PAGE):
            # The pages follow the only token block.
            name = f"score.0.{1 + token // PAGE}.{group}"
            for query in range(link.inherited, link.end):
                is_visible = token < link.inherited and (link.window == 0 or query - token < link.window)
                for head in range(1 << link.heads_log):
                    row = query - link.inherited + ((head + (token % PAGE << link.heads_log)) << link.block_log)
                    is_zero = f"{name}.p" not in columns or {Cell(f"{name}.p", row), Cell(f"{name}.before", row)} <= zeros
                    is_weighted = Cell(f"{name}.index", row) in looked_up
                    require(is_weighted == is_visible != is_zero, f"row {query} has the wrong mask for key {token}")


def unmasked(given: list[Fact]) -> set[Fact]:
    """Leaves out the masked keys. Their soft caps define only cells which no remaining equation reads."""
    zeros = zero_cells(given)

    def is_masked_cap(cell: Cell) -> bool:
        return ".cap." in cell.name and Cell(cell.name.split(".cap.")[0] + ".p", cell.row) in zeros

    remaining = without(given, dict.fromkeys(zeros, linear({})))
    return {fact for fact in remaining if fact.cells and not any(map(is_masked_cap, fact.cells))}


def last_token(fact: Fact, block_log: int) -> int:
    """Returns the row that an equation belongs to. It may also read the keys and values of earlier ones."""
    return max(cell.row % (1 << block_log) for cell in fact.cells if has_tokens(cell))


def has_tokens(cell: Cell) -> bool:
    return not cell.name.startswith("matrix ")


def in_whole_text(link: Link, sources: list[str], cell: Cell) -> Cell:
    """Returns the cell of the original that a cell of a real row, or of an inherited one, stands for."""
    if not has_tokens(cell):
        return cell
    if page := PAGE_COLUMN.fullmatch(cell.name) or PAGE_COARSE_COLUMN.fullmatch(cell.name):
        channel, token = divmod(cell.row, PAGE)
        require(token < link.inherited, f"a real row reads the free cell {cell}")
        name = sources[int(page[2])] if page.re is PAGE_COLUMN else f"v.{page[2]}.coarse"
        return Cell(name, token + (channel << link.original_block_log))
    name = cell.name
    rest, token = divmod(cell.row, 1 << link.block_log)
    if score := SCORE_COLUMN.fullmatch(name):
        name = f"score.0.0.{score[2]}.{score[3]}"
        # The own keys follow those of the page.
        rest += link.inherited << link.heads_log if score[1] == "0" else 0
    return Cell(name, link.inherited + token + (rest << link.original_block_log))


def compare(link: Link, sources: list[str], given: list[Fact], original: list[Fact]) -> None:
    def is_real(fact: Fact) -> bool:
        own_cells = (cell for cell in fact.cells if has_tokens(cell) and not cell.name.startswith("page."))
        return all(link.inherited + cell.row % (1 << link.block_log) < link.end for cell in own_cells)

    def renamed(fact: Fact) -> Fact:
        entries = (
            collect([(tuple(in_whole_text(link, sources, cell) for cell in monomial), k) for monomial, k in entry])
            for entry in fact.entries
        )
        return Fact(fact.table, tuple(entries))

    unchecked = (fact for fact in unmasked(given) if not reads_new_page(fact) and not splits(fact, PAGE_COARSE_COLUMN))
    found = {renamed(fact) for fact in unchecked if is_real(fact)}
    expected = {fact for fact in unmasked(original) if link.inherited <= last_token(fact, link.original_block_log) < link.end}
    require(bool(expected), "the original has no equations")
    for fact in found ^ expected:
        require(False, f"{'only the link has' if fact in found else 'the link lacks'} {fact}")


def check(link: Link) -> None:
    given = facts(link.own)
    sources = check_state(link, given)
    check_splits(link, sources, given)
    check_masks(link, given)
    if link.original:
        compare(link, sources, given, facts(link.original))
