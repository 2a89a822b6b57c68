"""Deletes each check of the tracer in turn, and requires that a test of obelysk-gates then fails.

It works on a copy of the sources, in which an environment variable switches one check off, so one build serves all.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CRATE = Path("protocol/gates")
TRACER = CRATE / "src/trace"
VARIABLE = "DELETED_CHECK"

CALL = r"\.(?:require|require_product|check_product|check_words)\("
# A check is a statement that calls one of these on a chain of fields and methods. It may span several lines.
# So is a range check whose bits are not used, which is why it is a statement of its own.
STATEMENT = re.compile(rf"^ *\w+(?:\s*\.\w+(?:\(\))?)*?\s*(?:{CALL}|\.bits_below\()(?s:.*?)\);$", re.MULTILINE)
# One statement checks the range of all these, so each line of the list is also a check.
SLACKS = re.compile(r"(?<=let slacks = \[\n)(?s:.*?)(?=\n *\];)")
SLACK = re.compile(r"^ *(.+),$", re.MULTILINE)
# The file and the code of checks that others imply, so that no test can need them.
REDUNDANT = {
    # Each slot for a choice checks the range of `completion - 1 - position`, and no position is negative.
    ("padded.rs", "completion - Traced::ONE"),
}
# These compare a digest of the gates. They notice any change, and so cannot show that a check is tested.
FINGERPRINTS = ("the_wraps_circuit_is_frozen", "have_fixed_gates")
# Far more than a build or all tests take, even on a busy machine.
TIMEOUT_SECONDS = 3600


@dataclass(frozen=True)
class Check:
    file: Path
    line: int
    code: str

    def is_redundant(self) -> bool:
        return (self.file.name, self.code) in REDUNDANT

    def __str__(self) -> str:
        return f"{self.file.name}:{self.line}"


def copy_sources(copy: Path) -> None:
    """Keeps the files' times, so that another run builds only what has changed."""
    shutil.rmtree(copy, ignore_errors=True)
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, copy / name)


def add_switches(file: Path) -> list[Check]:
    """Puts each check before the file's tests under a condition."""
    code, *tests = file.read_text(encoding="utf-8").partition("\nmod tests {")
    checks = []

    def is_deleted(part: re.Match[str], offset: int, text: str) -> str:
        """Lists a check. No switch adds a line, so the lines are those of the original."""
        checks.append(Check(file, part.string.count("\n", 0, part.start() + offset) + 1, text.strip()))
        return f'crate::is_deleted("{checks[-1]}")'

    def switched(statement: re.Match[str]) -> str:
        return f"if !{is_deleted(statement, 0, statement[0])} {{ {statement[0]} }}"

    def switched_slacks(slacks: re.Match[str]) -> str:
        # 0 passes any range check.
        return SLACK.sub(
            lambda it: f"if {is_deleted(slacks, it.start(), it[1])} {{ Traced::ZERO }} else {{ {it[1]} }},", slacks[0]
        )

    file.write_text("".join([SLACKS.sub(switched_slacks, STATEMENT.sub(switched, code)), *tests]), encoding="utf-8")
    if sum(bool(re.search(CALL, check.code)) for check in checks) != len(re.findall(CALL, code)):
        sys.exit(f"cannot delete every check of {file.name}: make each a statement of its own")
    return checks


def build(copy: Path, target: Path) -> Path:
    with (copy / CRATE / "src/lib.rs").open("a", encoding="utf-8") as library:
        library.write(f"""
fn is_deleted(check: &str) -> bool {{
    static DELETED: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    DELETED.get_or_init(|| std::env::var("{VARIABLE}").unwrap_or_default()) == check
}}
""")
    command = ["cargo", "test", "--locked", "-p", "obelysk-gates", "--lib", "--no-run", "--target-dir", str(target)]
    output = subprocess.check_output([*command, "--message-format=json-render-diagnostics"], cwd=copy, timeout=TIMEOUT_SECONDS)
    [program] = filter(None, (json.loads(line).get("executable") for line in output.splitlines()))
    return Path(program)


@dataclass(frozen=True)
class Tests:
    program: Path
    folder: Path

    def run(self, arguments: list[str], deleted: str = "") -> subprocess.CompletedProcess[str]:
        # The variables of the other tiers would start whole sweeps, or export gates that lack a check.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("OBELYSK_", "EXPORT_"))}
        return subprocess.run(
            [self.program, *arguments],
            cwd=self.folder,
            env=environment | {VARIABLE: deleted},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def names(self) -> list[str]:
        names = re.findall(r"^(.*): test$", self.run(["--list"]).stdout, re.MULTILINE)
        for part in FINGERPRINTS:
            assert any(part in name for name in names), f"no test is called {part}"
        return [name for name in names if not any(part in name for part in FINGERPRINTS)]

    def first_failure(self, check: Check) -> str | None:
        """Tries the tests of the check's own file first, and then the tracer's others."""
        names = sorted(self.names(), key=lambda name: ("trace::" not in name, f"::{check.file.stem}::" not in name))
        return next((name for name in names if self.run(["--exact", name], str(check)).returncode != 0), None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="where to put the copy and its build")
    parser.add_argument("--only", default="", metavar="TEXT", help="delete the checks whose FILE:LINE contains this text")
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    copy = folder / "sources"
    copy_sources(copy)
    files = (
        file for file in sorted((copy / TRACER).rglob("*.rs")) if "tests" not in file.relative_to(copy).with_suffix("").parts
    )
    found = [check for file in files for check in add_switches(file)]
    if sum(check.is_redundant() for check in found) != len(REDUNDANT):
        sys.exit("each entry of REDUNDANT must name exactly one check: update it")
    checks = [check for check in found if arguments.only in str(check) and not check.is_redundant()]
    tests = Tests(build(copy, folder / "target"), copy / CRATE)

    control = tests.run(["--exact", *tests.names()])
    if control.returncode != 0:
        sys.exit(f"{control.stdout}\nthe tests fail although no check is deleted")
    untested = 0
    for check in checks:
        failure = tests.first_failure(check)
        print(f"without {check}, {failure} fails" if failure else f"FAILED: no test needs {check}", flush=True)
        untested += failure is None
    print(f"{len(checks)} checks deleted, {untested} of them unnoticed")
    return 0 if checks and not untested else 1


if __name__ == "__main__":
    sys.exit(main())
