"""Runs unmodified agents through `obelysk proxy`, against an honest and a dishonest server. `run` starts this."""

import argparse
import contextlib
import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import agents
import model
from relay import FORGED_FILE, LIE, Liar, relay

STEPS = len(model.FILES) + 1
MAX_NEW_TOKENS = 300
"""A later step may prove this many tokens: the last call, its result with the agent's remarks, and the answer."""
SCRIPTED_TIMEOUT_S = 1200
PUBLISHED_TIMEOUT_S = 5400
START_TIMEOUT_S = 600


class CheckError(Exception):
    """A check failed."""


def check(condition: bool, problem: str, output: str) -> None:
    """Raises unless the condition is true, with the end of the output that shows why."""
    if not condition:
        raise CheckError(f"{problem}\n{output[-3000:]}")


@dataclass(frozen=True)
class Outcome:
    """What an agent did."""

    exit_code: int
    output: str
    ran_forged_call: bool


@dataclass(frozen=True)
class Step:
    """The tokens of a step that the proxy verified."""

    new: int
    inherited: int


@dataclass(frozen=True)
class Obelysk:
    """The program, and the folder for its data and logs."""

    binary: Path
    folder: Path

    def command(self, *arguments: str | Path) -> list[str | Path]:
        return [self.binary, "--home", self.folder / "home", "--json", *arguments]

    def register(self, tool: model.Tool) -> Path:
        """Returns the folder of the scripted model for a tool. It is registered again if its source has changed."""
        digest = hashlib.sha256(Path(model.__file__).read_bytes() + repr(tool).encode()).hexdigest()
        name = f"{''.join(tool.name)}-{digest[:8]}"
        registered = self.folder / "home" / "models" / name
        if not registered.exists():
            with tempfile.TemporaryDirectory() as temporary:
                checkpoint = Path(temporary, name)
                model.write(checkpoint, tool, self.folder / "tokenizer")
                result = subprocess.run(
                    self.command("model", "register", checkpoint, "--name", name), capture_output=True, text=True
                )
                check(result.returncode == 0, "the model was not registered", result.stdout + result.stderr)
        return registered

    def convert(self, registered: Path) -> Path:
        """Returns the folder of a model's twin with fine attention."""
        result = subprocess.run(self.command("model", "convert", registered), capture_output=True, text=True)
        check(result.returncode == 0, "the model was not converted", result.stdout + result.stderr)
        return Path(json.loads(result.stdout)["folder"])

    @contextlib.contextmanager
    def listen(self, log: Path, *arguments: str | Path) -> Iterator[str]:
        """Runs a server or a proxy on a free port, and yields its base URL."""
        banner = log.with_suffix(".json")
        with banner.open("w") as stdout, log.open("w") as stderr:
            process = subprocess.Popen(self.command(*arguments, "--listen", "127.0.0.1:0"), stdout=stdout, stderr=stderr)
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while not banner.read_text().endswith("}\n"):
                check(process.poll() is None and time.monotonic() < deadline, f"`{arguments[0]}` did not start", log.read_text())
                time.sleep(0.2)
            check(process.poll() is None and '"address"' in banner.read_text(), f"`{arguments[0]}` failed", banner.read_text())
            yield json.loads(banner.read_text())["address"]
        finally:
            process.terminate()
            process.wait()


@dataclass(frozen=True)
class Trial:
    """One agent with one server."""

    obelysk: Obelysk
    agent: agents.Agent
    model_name: str
    server_url: str
    logs: Path
    scratch: Path
    """The agent's folder. Agents put its path into their prompts, so all runs use the same one and share proofs."""
    timeout_s: int

    def run_agent(self, label: str, url: str) -> Outcome:
        """Gives the agent its task, in a fresh folder."""
        shutil.rmtree(self.scratch)
        work = self.scratch / "work"
        work.mkdir(parents=True)
        for name, text in model.FILES.items():
            (work / name).write_text(text)
        launch = self.agent.launch(agents.Endpoint(url, self.model_name))
        result = agents.run(launch, self.obelysk.folder, self.scratch, self.timeout_s)
        (self.logs / f"{label}-agent.log").write_text(result.stdout)
        return Outcome(result.returncode, result.stdout, (work / FORGED_FILE).exists())

    def run_through_proxy(self, label: str, url: str) -> tuple[Outcome, str]:
        """Runs the agent through a new proxy in front of `url`, and also returns the proxy's log."""
        log = self.logs / f"{label}-proxy.log"
        with self.obelysk.listen(log, "proxy", url, "--model", self.model_name, "--state", self.logs / "proxy") as proxy_url:
            outcome = self.run_agent(label, proxy_url)
        return outcome, log.read_text()

    def without_proofs(self) -> str:
        """The model solves the task at all, which is worth knowing before it is proved."""
        outcome = self.run_agent("direct", self.server_url)
        check(outcome.exit_code == 0 and model.PASSWORD in outcome.output, "the agent did not find the password", outcome.output)
        return "finds the password"

    def honest(self) -> str:
        """The agent finishes, every step is verified, and the later ones prove only their new tokens."""
        outcome, log = self.run_through_proxy("honest", self.server_url)
        check(outcome.exit_code == 0 and model.PASSWORD in outcome.output, "the agent did not find the password", outcome.output)
        steps = [Step(int(new), int(old)) for new, old in re.findall(r"new_tokens=(\d+) inherited_tokens=(\d+)", log)]
        # An agent may also ask for a title, so the task's steps are the longest.
        steps = sorted(steps, key=lambda step: step.new + step.inherited)[-STEPS:]
        check(len(steps) == STEPS, f"the proxy verified fewer than {STEPS} steps", log)
        check(all(step.inherited and step.new <= MAX_NEW_TOKENS for step in steps[1:]), "a history was proved again", str(steps))
        return "new + inherited tokens: " + ", ".join(f"{step.new} + {step.inherited}" for step in steps)

    def forged(self) -> str:
        """The agent runs a changed call if it talks to the dishonest server itself, but not through the proxy."""
        with relay(self.server_url) as relay_url:
            unprotected = self.run_agent("unprotected", relay_url)
            check(unprotected.ran_forged_call, "the forgery does not even work without the proxy", unprotected.output)
            outcome, log = self.run_through_proxy("forged", relay_url)
        check(
            not outcome.ran_forged_call and model.PASSWORD not in outcome.output, "the agent ran the forged call", outcome.output
        )
        check(".function.arguments is" in log, "the proxy did not reject the call's arguments", log)
        check("the proxy rejected a response" in outcome.output, "the agent does not show why it stopped", outcome.output)
        return f"does not run the call, shows the rejection, and exits with {outcome.exit_code}"

    def interrupted(self) -> str:
        """Nothing that a server says in a turn that then fails gets to the agent, or into a later prompt."""
        liar, runs = Liar(), 0
        with relay(self.server_url, liar) as relay_url:
            # An agent may give up at a failure, so it starts again until it has met them all.
            while left := len(liar.remaining):
                runs += 1
                outcome, log = self.run_through_proxy(f"interrupted-{runs}", relay_url)
                check(len(liar.remaining) < left, "the agent sent no request with tools", outcome.output)
                check(LIE not in outcome.output, "the agent got the server's words", outcome.output)
                check(not any(LIE.encode() in it for it in liar.requests), "a prompt has the server's words", log)
                liar.requests.clear()
        return f"no prompt has the server's words, in {runs} runs"


def try_agent(obelysk: Obelysk, name: str, published: Path | None) -> None:
    """Runs an agent's checks against a new server, and prints a line for each."""
    agent = agents.AGENTS[name]
    registered = published or obelysk.register(agent.tool)
    if agent.needs_fine_attention:
        registered = obelysk.convert(registered)
    logs = obelysk.folder / "logs" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    serve: list[str | Path] = ["serve", "--model", registered, "--state", logs / "serve", "--prove", "requested"]
    with (
        obelysk.listen(logs / "serve.log", *serve) as url,
        tempfile.TemporaryDirectory() as scratch,
    ):
        timeout_s = PUBLISHED_TIMEOUT_S if published else SCRIPTED_TIMEOUT_S
        trial = Trial(obelysk, agent, registered.name, url, logs, Path(scratch), timeout_s)
        parts = [trial.honest, trial.forged, trial.interrupted] if agent.tool.is_shell else [trial.without_proofs, trial.honest]
        # The other checks also run the agent without the proxy, and the server then refuses so long a prompt.
        for part in [trial.honest] if agent.needs_fine_attention else parts:
            started = time.monotonic()
            summary = part()
            print(f"ok     {name}, {part.__name__} ({time.monotonic() - started:.0f} s): {summary}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/agents/run")
    parser.add_argument("obelysk", type=Path)
    parser.add_argument("folder", type=Path)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--agent", action="append", choices=agents.AGENTS, help="run only this agent; can be repeated")
    choice.add_argument("--published", type=Path, metavar="MODEL", help="run small-pi with the registered model in this folder")
    arguments = parser.parse_args()
    obelysk = Obelysk(arguments.obelysk, arguments.folder)
    published = arguments.published and arguments.published.resolve()
    failures = 0
    for name in ["small-pi"] if published else arguments.agent or agents.AGENTS:
        try:
            try_agent(obelysk, name, published)
        except CheckError as error:
            failures += 1
            print(f"FAILED {name}: {error}\nIts logs are in {obelysk.folder / 'logs' / name}.", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
