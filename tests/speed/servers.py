"""Starts `serve` with default settings, alone or in front of a cluster on this machine."""

import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from processes import START_TIMEOUT_S, Server, wait_until
from program import Program

# A server that uses less of one core than this has finished starting.
IDLE_SHARE = 0.1
IDLE_INTERVAL_S = 1.0


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Deployment:
    """The processes that serve one model. Their logs and state stay in a new folder `serve-*` of the program's home."""

    def __init__(self, program: Program, model: str, stack: ExitStack) -> None:
        self._program = program
        self._model = model
        self._stack = stack
        self._folder = Path(tempfile.mkdtemp(prefix="serve-", dir=program.home))
        self._admin = self._folder / "coordinator-0/admin.toml"
        self._processes: list[Server] = []
        self._coordinators: list[Server] = []
        self._nodes: list[Server] = []
        self._server: Server | None = None
        self.url = ""

    def _start(self, name: str, line: str, *paths: Path) -> Server:
        command = [*self._program.command(line, *paths), "--state", str(self._folder / name)]
        log = self._folder / f"{name}.{len(self._processes)}.log"
        self._processes.append(self._stack.enter_context(Server(command, log)))
        return self._processes[-1]

    def start_cluster(self, coordinator_count: int, node_count: int) -> None:
        for number in range(coordinator_count):
            listen = free_address()
            flags = f"--model {self._model} --listen {listen} --metrics-listen none"
            if coordinator_count > 1:
                flags += f" --peer-listen {free_address()}"
            name = f"coordinator-{number}"
            if number:
                self._coordinators.append(self._start(name, f"coordinator join {flags} --admin", self._admin))
            else:
                self._coordinators.append(self._start(name, f"coordinator serve {flags}"))
            self._coordinators[-1].address()
            probe = partial(self._program.succeeds, f"coordinator alive --ready --at {listen} --admin", self._admin)
            wait_until(f"{name} is ready", probe)
        token = self._folder / "token"
        token.touch(mode=0o600)
        token.write_text(self._program.run(f"cluster token create --uses {node_count} --admin", self._admin).output["token"])
        join = f"node join --model {self._model} --share-memory {node_count}"
        for number in range(node_count):
            self._nodes.append(self._start(f"node-{number}", f"{join} --name node-{number} --token-file", token))

        def have_joined() -> bool:
            for node in self._nodes:
                node.check_running()
            return bool(self._program.run("cluster status --admin", self._admin).output["nodes"]["here"] == node_count)

        wait_until("all nodes have joined", have_joined)

    def start_server(self) -> None:
        """Starts `serve`, after killing the one that runs."""
        if self._server:
            self._server.kill()
        serve = f"serve --model {self._model} --listen 127.0.0.1:0"
        if self._coordinators:
            cluster = f"--coordinator {self._coordinators[0].address()} --generate-on cluster --client"
            self._server = self._start("serve", f"{serve} {cluster}", self._admin)
        else:
            self._server = self._start("serve", serve)
        self.url = self._server.address()

    def kill_busiest_node(self) -> None:
        """That node has a conversation's prefix cache, and some of its keys and values."""
        max(self._nodes, key=Server.core_seconds).kill()

    def kill_leader(self) -> None:
        members = self._program.run("coordinator members --admin", self._admin).output["members"]
        leader_id = next(member["id"] for member in members if member["leads"])
        leader = next(server for server in self._coordinators if server.announcement()["coordinator"] == leader_id)
        self._coordinators.remove(leader)
        leader.kill()

    def core_seconds(self) -> float:
        return sum(process.core_seconds() for process in self._processes)

    def peak_memory_bytes(self) -> int:
        return sum(process.peak_memory_bytes() for process in self._processes)

    def wait_until_idle(self) -> None:
        for _ in range(round(START_TIMEOUT_S / IDLE_INTERVAL_S)):
            before = self.core_seconds()
            time.sleep(IDLE_INTERVAL_S)
            if self.core_seconds() - before < IDLE_SHARE * IDLE_INTERVAL_S:
                return


@contextmanager
def deploy(program: Program, model: str, node_count: int, coordinator_count: int = 1) -> Iterator[Deployment]:
    """Serves a model, on a cluster if it has any nodes."""
    with ExitStack() as stack:
        deployment = Deployment(program, model, stack)
        if node_count:
            deployment.start_cluster(coordinator_count, node_count)
        deployment.start_server()
        yield deployment
