"""Part of deploy/check: ensures that every file in deploy/ has a check, and parses those that need only a library.

Optional arguments: the obelysk binary, which then validates the samples' command lines, and the output of kustomize and Nomad.
"""

import json
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from pathlib import Path

import dockerfile
import yaml
from debian.copyright import Copyright

Reader = Callable[[Path], Iterator[str]]

DEPLOY = Path(__file__).resolve().parent.parent
# BuildKit's parser accepts any word as an instruction, so list the valid ones.
INSTRUCTIONS = {"ARG", "COPY", "ENTRYPOINT", "ENV", "FROM", "RUN", "STOPSIGNAL", "USER", "VOLUME", "WORKDIR"}


def shell(script: str) -> Iterator[str]:
    """Yields the syntax errors of a shell script, without running it."""
    parsed = subprocess.run(["sh", "-n"], input=script, capture_output=True, text=True, check=False, timeout=30)
    if parsed.returncode:
        yield parsed.stderr.strip()


def image(path: Path) -> Iterator[str]:
    stages = set()
    for command in dockerfile.parse_file(str(path)):
        name, words = command.cmd.upper(), command.value
        if name not in INSTRUCTIONS:
            yield f"line {command.start_line}: unknown instruction {name}"
        elif name == "FROM":
            stages.update(words[2:])
        elif name == "RUN":
            yield from shell(words[0])
        elif name == "ENTRYPOINT" and not command.json:
            yield f"line {command.start_line}: ENTRYPOINT must use the JSON form, or a shell receives the signals"
        elif name == "COPY" and command.flags:
            yield from (f"{flag} names no stage" for flag in command.flags if flag.removeprefix("--from=") not in stages)
        elif name == "COPY":
            yield from (f"{source} does not exist" for source in words[:-1] if not (DEPLOY.parent / source).exists())


def licence(path: Path) -> Iterator[str]:
    if Copyright(path.read_text().splitlines(), strict=True).find_files_paragraph("Cargo.toml") is None:
        yield "no licence for the sources"


def task(path: Path) -> Iterator[str]:
    """Checks the shell scripts in a dstack or SkyPilot task."""
    given = yaml.safe_load(path.read_text())
    for script in given.get("commands") or [given["setup"], given["run"]]:
        yield from shell(script)


def user_data(path: Path) -> Iterator[str]:
    """Checks the settings in the cloud-init sample. deploy/check verifies its systemd unit."""
    if not path.read_text().startswith("#cloud-config\n"):
        yield "cloud-init ignores files that do not begin with #cloud-config"
    known = tomllib.loads((DEPLOY.parent / "configs/node.toml").read_text())
    for file in yaml.safe_load(path.read_text())["write_files"]:
        if file["path"].endswith(".toml"):
            yield from (f"unknown setting {key}" for key in tomllib.loads(file["content"]) if key not in known)


def manifest(path: Path) -> Iterator[str]:
    """Checks that the manifest is listed in its kustomization; kustomize ignores it otherwise."""
    named = yaml.safe_load((path.resolve().parent / "kustomization.yaml").read_text()).get("resources", [])
    if path.name not in [*named, "kustomization.yaml"]:
        yield "not listed in its kustomization.yaml"


def script(path: Path) -> Iterator[str]:
    """Checks for a shell shebang, by which deploy/check selects the files for shellcheck."""
    first = path.read_text().partition("\n")[0]
    if not (first.startswith("#!/") and first.endswith("sh")):
        yield "no check covers this file: add one to deploy/check, and a line in READERS of deploy/checks/files.py"


# The first matching pattern applies. It gives a check in this file, or names the tool that checks the file elsewhere.
READERS: list[tuple[str, Reader | str]] = [
    ("*Containerfile", image),
    ("debian/copyright", licence),
    ("dstack/*.yml", task),
    ("skypilot/*.yaml", task),
    ("cloud-init/node.yaml", user_data),
    ("kubernetes/*.yaml", manifest),
    ("kubernetes/*.py", "ruff, mypy and tests/operations"),
    ("kubernetes/*.toml", "the program's own reader of settings, in its tests"),
    ("nomad/node.nomad.hcl", "Nomad"),
    ("prometheus/alerts.yaml", "Prometheus, in tests/operations"),
    ("grafana/cluster.json", "Prometheus, in tests/operations"),
    ("prometheus/serve-alerts.yaml", "Prometheus, in tests/operations, and the tests of `serve`"),
    ("grafana/serve.json", "the tests of `serve`"),
    ("obelysk-*.service", "systemd-analyze"),
    ("card.conf", "systemd-analyze"),
    ("obelysk.sysusers.conf", "systemd-sysusers"),
    ("starknet/addresses.json", "the tests of `chain publish`"),
    ("inference-proofs/template/*", "the tests of an example entry, and inference-proofs/rehearse.py"),
    ("inference-proofs/*.py", "ruff"),
    ("vllm/*.py", "ruff, mypy and tests/upstream"),
    ("checks/*.py", "ruff and mypy"),
    ("checks/requirements.txt", "pip"),
    ("image", "ruff, mypy and tests/operations"),
    ("package", "ruff and mypy"),
    ("ruff.toml", "ruff"),
    ("*.md", "tests/tidy"),
    ("*", script),
]


def nested(value: object) -> Iterator[list[str]]:
    """Yields the obelysk argument lists found in a manifest or job."""
    if isinstance(value, dict):
        if value.get("args") and "command" not in value:
            yield value["args"]
        if value.get("command", [""])[0] == "obelysk":
            yield value["command"][1:]
        value = list(value.values())
    if isinstance(value, list):
        for inner in value:
            yield from nested(inner)


def command_lines(program: str, samples: list[Path], rendered: list[Path]) -> Iterator[str]:
    started = re.compile(r"^[^#\n]*?(?:exec |ExecStart=|- |~/)[\w/~]*obelysk ([a-z].*)$", re.MULTILINE)
    # The samples pass this option only on some clouds.
    notice = '${PREEMPT_NOTICE:+--preempt-notice "$PREEMPT_NOTICE"}'
    texts = [path.read_text().replace(notice, "--preempt-notice aws") for path in samples]
    lines = [shlex.split(line) for text in texts for line in started.findall(text)]
    for path in rendered:
        text = path.read_text()
        lines.extend(nested(json.loads(text) if path.suffix == ".json" else list(yaml.safe_load_all(text))))
    distinct = {tuple(word for word in line if word != "$@") for line in lines}
    for words in sorted(distinct):
        # With --help appended, the binary parses the arguments and runs nothing.
        parsed = subprocess.run([program, *words, "--help"], capture_output=True, text=True, check=False, timeout=60)
        if parsed.returncode:
            yield f"obelysk {shlex.join(words)}: {parsed.stderr.strip()}"
    print(f"{len(distinct)} command lines were parsed by obelysk")


def main() -> None:
    paths = sorted(path for path in DEPLOY.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    problems: list[str] = []
    for path in paths:
        name = str(path.relative_to(DEPLOY))
        reader = next(reader for pattern, reader in READERS if fnmatch(name, pattern))
        if not isinstance(reader, str):
            problems.extend(f"deploy/{name}: {reason}" for reason in reader(path))
    if (DEPLOY.parent / ".dockerignore").read_text() != (DEPLOY.parent / ".containerignore").read_text():
        problems.append(".dockerignore must equal .containerignore, which Docker does not read")
    if sys.argv[1:]:
        samples = [path for path in paths if path.suffix in {".service", ".yaml", ".yml", ".sh"}]
        problems.extend(command_lines(sys.argv[1], samples, [Path(name) for name in sys.argv[2:]]))
    if problems:
        sys.exit("\n".join(problems))
    print(f"ok images, copyright, scripts and settings inside samples; each of {len(paths)} files has a check")


if __name__ == "__main__":
    main()
