"""Runs a cluster in which every process has its own network namespace and home folder."""

import json
import re
import shutil
import signal
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import checkpoint
from shell import TIMEOUT_S, Operator, Process, log, obelysk, run, start, wait_until

# The address of the trial itself: of the operator, the clients and any scheduler.
OPERATOR = "10.77.0.1"
LISTEN = "--listen 0.0.0.0:7450"
PEER_LISTEN = "--peer-listen 0.0.0.0:7452"
METRICS_PORT = 7451
PROMPT_TOKENS = 3
# A job may wait in a queue, and through several faults.
JOB_TIMEOUT_S = 3 * TIMEOUT_S


@dataclass
class Machine:
    name: str
    address: str
    program: str
    arguments: str = ""
    process: Process = field(init=False)

    def command(self, arguments: str) -> str:
        return f"nsenter --net=/run/netns/{self.name} {self.program} --home {self.name} {arguments}"

    def start(self, arguments: str = "") -> None:
        self.arguments = arguments or self.arguments
        self.process = start(self.name, self.command(self.arguments))

    def kill(self) -> None:
        assert self.process.poll() is None, f"{self.name} had exited"
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        assert self.process.poll() is None, f"{self.name} had exited"
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(TIMEOUT_S) == 0, f"{self.name} exited with {self.process.returncode}"

    def metric(self, name: str) -> float:
        """Returns the sum of a metric's series."""
        with urlopen(f"http://{self.address}:{METRICS_PORT}/metrics", timeout=60) as response:
            values = re.findall(rf"^{name}(?:{{.*}})? (\S+)", response.read().decode(), re.MULTILINE)
        assert values, f"{self.name} does not export {name}"
        return sum(map(float, values))

    def memory_kib(self) -> int:
        return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[0])


class Cluster:
    """Coordinators with the model `toy`. The operator's home has that model, and the client's only its credential."""

    def __init__(
        self, coordinators: int, nodes: int, settings: str = "", program: str = "obelysk", idle_timeout_ms: int | None = 5000
    ) -> None:
        self.use(program)
        self.machines: list[Machine] = []
        self.coordinators: list[Machine] = []
        self.nodes: list[Machine] = []
        run(f"ip link add switch address 02:00:00:00:00:01 type bridge && ip address add {OPERATOR}/24 dev switch")
        run("ip link set switch up && mkdir -p home/coordinator client")
        timeout = f"idle_timeout_ms = {idle_timeout_ms}\n" if idle_timeout_ms else ""
        Path("settings.toml").write_text(f'{timeout}metrics_listen = "0.0.0.0:{METRICS_PORT}"\n{settings}')
        checkpoint.write(Path("source"))
        first = self.add_machine("c1")
        self.coordinators.append(first)
        self.serve(first, f"coordinator serve {LISTEN} {PEER_LISTEN if coordinators > 1 else ''} --advertise c1.example")
        self.administer(first)
        for number in range(2, coordinators + 1):
            self.join(self.add_machine(f"c{number}"))
        self.administer(first)
        self.publish("toy")
        # `model push` waits only for a majority, and `recovery` may keep any coordinator.
        for other in self.coordinators[1:]:
            folders = f"c1/coordinator/blobs/blobs {other.name}/coordinator/blobs/blobs"
            wait_until(f"{other.name} has the model", partial(run, f"diff -r {folders} && echo same"))
        run(f"{program} cluster client create trial --out client/client.toml")
        for _ in range(nodes):
            self.add_node()

    def use(self, program: str) -> None:
        """Chooses the program of the operator, of clients and of new machines."""
        self.program = Operator.program = program

    def publish(self, name: str, options: str = "") -> None:
        """Registers the checkpoint with the defaults of the current program, and pushes it."""
        run(f"{self.program} --home registrar-{name} model register source --name {name} {options}")
        shutil.copytree(f"registrar-{name}/models/{name}", f"home/models/{name}")
        run(f"{self.program} model push {name}")

    def add_machine(self, name: str) -> Machine:
        machine = Machine(name, f"10.77.0.{len(self.machines) + 2}", self.program)
        run(f"ip netns add {name} && ip link add {name} up master switch type veth peer name cable netns {name}")
        run(f"ip -n {name} address add {machine.address}/24 dev cable && ip -n {name} link set cable up")
        run(f"ip -n {name} link set lo up && echo {machine.address} {name}.example >>hosts")
        self.machines.append(machine)
        return machine

    def serve(self, machine: Machine, arguments: str) -> None:
        """Starts a coordinator, and waits until it listens."""
        Path(f"{machine.name}.log").touch()
        earlier = log(machine.name).count('"admin"')
        machine.start(f"{arguments} --config settings.toml --json")
        wait_until(f"{machine.name} listens", lambda: log(machine.name).count('"admin"') > earlier)

    def administer(self, machine: Machine) -> None:
        """Copies the administrator's file from a coordinator, and directs clients there."""
        path = Path(f"{machine.name}/coordinator/admin.toml")
        wait_until(
            "admin.toml lists all", lambda: all(f"{other.name}.example" in path.read_text() for other in self.coordinators)
        )
        shutil.copy(path, "home/coordinator")
        shutil.copy(path, ".")
        self.address = re.findall(r'"address": ?"(.*?)"', log(machine.name))[-1]
        wait_until("a coordinator leads", lambda: obelysk("cluster status"))

    def join(self, machine: Machine) -> None:
        self.serve(machine, f"coordinator join --admin admin.toml {LISTEN} {PEER_LISTEN} --advertise {machine.name}.example")
        machine.arguments = machine.arguments.replace("join --admin admin.toml", "serve")
        self.coordinators.append(machine)
        self.wait_for_voters()

    def add_node(self, options: str = "", name: str = "") -> Machine:
        node = self.add_machine(name or f"n{len(self.nodes) + 1}")
        self.nodes.append(node)
        self.give_token(node)
        options = f"--threads 1 --name {node.name} --metrics-listen 0.0.0.0:{METRICS_PORT} {options}"
        node.start(f"node join --token-file {node.name}.token {options}")
        self.wait_for_nodes()
        return node

    def give_token(self, node: Machine) -> None:
        Path(f"{node.name}.token").write_text(obelysk("cluster token create")["token"])

    def members(self) -> dict[str, Any]:
        return {member["service"].split(".")[0]: member for member in obelysk("coordinator members")["members"]}

    def leader(self) -> Machine:
        names = wait_until("a coordinator leads", lambda: [name for name, member in self.members().items() if member["leads"]])
        return next(machine for machine in self.coordinators if machine.name in names)

    def transfer(self, machine: Machine) -> None:
        """Makes a coordinator the leader. A slow member can lose the election that a transfer starts, so that is repeated."""

        def leads() -> bool:
            if self.leader() is machine:
                return True
            obelysk(f"coordinator transfer {self.members()[machine.name]['id']}")
            return False

        wait_until(f"{machine.name} leads", leads)

    def wait_for_voters(self) -> None:
        for machine in self.coordinators:
            probe = f"coordinator alive --ready --at {machine.address}:7450"
            wait_until(f"{machine.name} votes", partial(obelysk, probe))

    def wait_for_nodes(self) -> None:
        wait_until("all nodes are connected", lambda: connected_nodes() == len(self.nodes))

    def client(self, arguments: str) -> str:
        return f"{self.program} --home client {arguments} --coordinator {self.address} --json"

    def generate(self, tokens: int) -> Any:
        return json.loads(run(self.client(f"generate --model toy --ids 1,2 --max-tokens {tokens}")))["ids"]

    def prove(self, number: int = 0, compare: bool = True) -> None:
        """Proves a prompt that no other number has. The client verifies the proof; `compare` also proves it in one process."""
        proof = f"{number}.obk"
        run(self.client(f"{prove_arguments(number)} --out {proof}"), timeout_s=JOB_TIMEOUT_S)
        if compare:
            compare_with_one_process(prove_arguments(number), proof)
        Path(proof).unlink()


def prompt_ids(number: int) -> list[int]:
    """Returns a prompt that no other number has."""
    assert number < checkpoint.VOCAB**PROMPT_TOKENS
    return [number // checkpoint.VOCAB**digit % checkpoint.VOCAB for digit in range(PROMPT_TOKENS)]


def prove_arguments(number: int, tokens: int = 4) -> str:
    # Odd jobs are generated by the client, so that they do not wait for a node before they are submitted.
    model = "home/models/toy" if number % 2 else "toy"
    return f"prove --model {model} --ids {','.join(map(str, prompt_ids(number)))} --max-tokens {tokens}"


def compare_with_one_process(arguments: str, proof: str) -> None:
    assert obelysk(f"verify {proof} --model toy")["accepted"]
    run(f"obelysk {arguments} --out {proof}.alone && cmp {proof} {proof}.alone && rm {proof}.alone")


def connected_nodes() -> int:
    return int(obelysk("cluster status")["nodes"]["here"])


def job_events(job: str) -> list[Any]:
    """Returns the leader's log of a job."""
    return [json.loads(line) for line in run(f"obelysk cluster job logs {job} --json").splitlines()]
