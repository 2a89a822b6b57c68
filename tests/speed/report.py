"""Formats measurements as a table, as ratios and as a chart."""

from collections.abc import Iterator
from html import escape

from results import Cost
from rows import ROWS

HEADER = "| Work | Core-s | Estimate | With generating | Wall s | Peak GB | Proof MB | Verify s |\n" + "|---" * 8 + "|"


def title(row: str) -> str:
    return ROWS[row].title if row in ROWS else row


def table_row(label: str, cost: Cost) -> str:
    def cell(value: float | None, decimals: int) -> str:
        return f"{value:,.{decimals}f}" if value else ""

    cells = [
        cell(cost.core_seconds, 1),
        cell(cost.estimate.core_seconds if cost.estimate else None, 1),
        cell(cost.total_core_seconds, 1),
        cell(cost.seconds, 1),
        cell(cost.peak_memory_bytes / 1e9, 1),
        cell(cost.proof_bytes / 1e6, 2),
        cell(cost.verify_seconds, 2),
    ]
    return f"| {label} | {' | '.join(cells)} |"


def ratio(cost: Cost, baseline: Cost) -> str:
    cpu = cost.core_seconds / baseline.core_seconds
    total = cost.total_core_seconds / baseline.total_core_seconds
    return f"CPU time {cpu:.2f}, with generating {total:.2f}, wall time {cost.seconds / baseline.seconds:.2f}"


def summary(programs: dict[str, dict[str, Cost]]) -> Iterator[str]:
    """Yields the table of all programs' rows, and then the first program's ratios."""
    (_, own), *others = programs.items()
    rows = [row for row in ROWS if row in own] + [row for row in own if row not in ROWS]
    yield HEADER
    for row in rows:
        yield table_row(title(row), own[row])
        yield from (table_row(f"the same by {name}", costs[row]) for name, costs in others if row in costs)
    yield ""
    for row in rows:
        cost = own[row]
        for name, costs in others:
            if row in costs and costs[row].seconds:
                yield f"{row} over {name}: {ratio(cost, costs[row])}"
        if row in ROWS and (baseline := ROWS[row].baseline) in own:
            yield f"{row} over row {baseline}: {ratio(cost, own[str(baseline)])}"
        if cost.details:
            yield f"{row}: " + ", ".join(f"{name} {round(value, 3):g}" for name, value in cost.details.items())


def chart(all_costs: dict[str, Cost]) -> str:
    """Draws one bar of CPU time for each quick row."""
    costs = {row.title: all_costs[name] for name, row in ROWS.items() if row.is_quick and name in all_costs}
    scale = 330 / max(cost.core_seconds for cost in costs.values())
    height = 54 + 30 * len(costs)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="660" height="{height}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="16" y="26" font-weight="bold">CPU time of one proof, in core-seconds</text>',
    ]
    for index, (row, cost) in enumerate(costs.items()):
        top, width = 44 + 30 * index, round(cost.core_seconds * scale)
        lines += [
            f'<text x="265" y="{top + 15}" text-anchor="end">{escape(row)}</text>',
            f'<rect x="275" y="{top}" width="{width}" height="20" fill="#2563eb"/>',
            f'<text x="{283 + width}" y="{top + 15}">{cost.core_seconds:.1f}</text>',
        ]
    return "\n".join([*lines, "</svg>\n"])
