"""Measures the rows of docs/reference/performance.md with default settings, and prints their table.

Several programs take turns on each row, so that a change in the machine's load affects them all. The rows with turns need the
packages `openai` and `obelysk`, which tests/clients/run installs.
"""

import argparse
import hashlib
import signal
import sys
from pathlib import Path

import prices
import report
from processes import MeasurementError
from program import Program
from results import Results
from rows import ROWS, as_toy, model_of

ROOT = Path(__file__).resolve().parents[2]
# A fit without one row still needs several.
MIN_FITTED_ROWS = 3


def row_names(text: str) -> list[str]:
    sets = {"all": list(ROWS), "quick": [name for name, row in ROWS.items() if row.is_quick], "none": []}
    names = [name for word in text.split(",") for name in sets.get(word, [word])]
    if unknown := [name for name in names if name not in ROWS]:
        raise argparse.ArgumentTypeError(f"there is no row {unknown[0]}; choose from {', '.join([*sets, *ROWS])}")
    return list(dict.fromkeys(names))


def parse_options() -> argparse.Namespace:
    listing = "\n".join(f"  {name:<20}{row.title}" for name, row in ROWS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"rows:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("binaries", nargs="+", type=Path, help="the program, and any others to compare with it")
    add("--rows", type=row_names, default="quick", help="names separated by commas, or all, quick (the default) or none")
    add("--runs", type=int, default=3, choices=range(1, 100), metavar="N", help="take the median of this many runs")
    add("--results", type=Path, metavar="FILE", help="save each run in this file, and do not repeat those that it has")
    add("--again", action="store_true", help="replace the saved runs of these rows and programs")
    add("--work", type=Path, default=ROOT / "target/speed", help="folder for each program's models and logs")
    add("--models", type=Path, metavar="HOME", help="link registered models from this home folder, on the same disk")
    add("--rehearse", action="store_true", help="take the same steps with toy models and short texts")
    add("--chart", type=Path, help="draw the first program's quick rows in this SVG file")
    add("--fit", action="store_true", help="fit configs/cpu-prices.toml to the first program's rows")
    add("--check", action="store_true", help=f"fail unless those prices estimate each row within {100 * prices.TOLERANCE:.0f} %%")
    options = parser.parse_args()
    if options.rehearse and (options.results or options.fit or options.check or options.chart):
        parser.error("a rehearsal has no results to save, fit, check or draw")
    return options


def measure(options: argparse.Namespace, programs: list[Program], results: Results) -> None:
    """Makes the missing runs. Rows alternate too, because some are compared with each other."""
    homes = [*([options.models.resolve()] if options.models else []), *sorted(options.work.resolve().glob("home-*"))]
    homes += [program.home for program in programs]
    for run in range(options.runs):
        for name in options.rows:
            row = ROWS[name]
            work = as_toy(row.work) if options.rehearse else row.work
            for program in programs[:1] if row.needs_this_release else programs:
                if options.again and run == 0:
                    results.forget(program.binary, name)
                if len(results.runs(program.binary, name)) > run:
                    continue
                if (model := model_of(work)) and not program.link(model, homes):
                    print(f"registering {model}", flush=True)
                    results.add(program.binary, f"registering {model}", program.register(model))
                cost = work.measure(program)
                results.add(program.binary, name, cost)
                print(report.table_row(f"{name}, run {run + 1}, {program.binary}", cost), flush=True)


def main() -> None:
    options = parse_options()
    # Unlike the default handler, this one stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    binaries = [binary.resolve() for binary in options.binaries]
    homes = [options.work.resolve() / f"home-{hashlib.sha256(bytes(binary)).hexdigest()[:8]}" for binary in binaries]
    results = Results(options.results)
    print(report.HEADER, flush=True)
    measure(options, list(map(Program, binaries, homes)), results)
    costs = results.medians(binaries[0])
    print("\nMedians\n", *report.summary({str(binary): results.medians(binary) for binary in binaries}), sep="\n")
    if (options.fit or options.check or options.chart) and len(prices.proofs_in(costs)) < MIN_FITTED_ROWS:
        raise MeasurementError(f"measure at least {MIN_FITTED_ROWS} proofs of this release first, such as the quick rows")
    if options.chart:
        options.chart.write_text(report.chart(costs))
    if options.fit:
        print(*prices.refit(costs), sep="\n")
    if options.fit or options.check:
        ratios = prices.ratios(costs)
        print(*(f"{row}: estimate over measurement {ratio:.2f}" for row, ratio in ratios.items()), sep="\n")
        if options.check and (missed := [row for row, ratio in ratios.items() if abs(ratio - 1) > prices.TOLERANCE]):
            raise MeasurementError(f"the estimates of these rows are not within the tolerance: {', '.join(missed)}")


if __name__ == "__main__":
    try:
        main()
    except MeasurementError as error:
        sys.exit(f"error: {error}")
