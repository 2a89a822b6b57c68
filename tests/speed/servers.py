"""Starts `serve` with default settings, alone or in front of a cluster on this machine."""

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from processes import START_TIMEOUT_S, Server, wait_until
from program import Program

# A server that uses less of one core than this has finished starting.
IDLE_SHARE = 0.1
IDLE_INTERVAL_S = 1.0


@dataclass(frozen=True)
class Deployment:
    url: str
    servers: list[Server]
    """All processes, including the nodes."""
    nodes: list[Server]

    def core_seconds(self) -> float:
        return sum(server.core_seconds() for server in self.servers)

    def peak_memory_bytes(self) -> int:
        return sum(server.peak_memory_bytes() for server in self.servers)

    def wait_until_idle(self) -> None:
        for _ in range(round(START_TIMEOUT_S / IDLE_INTERVAL_S)):
            before = self.core_seconds()
            time.sleep(IDLE_INTERVAL_S)
            if self.core_seconds() - before < IDLE_SHARE * IDLE_INTERVAL_S:
                return


@contextmanager
def deploy(program: Program, model: str, node_count: int) -> Iterator[Deployment]:
    """Serves a model. The logs and state stay in a new folder `serve-*` of the program's home."""
    folder = Path(tempfile.mkdtemp(prefix="serve-", dir=program.home))
    servers: list[Server] = []
    with ExitStack() as stack:

        def start(name: str, line: str, *paths: Path) -> Server:
            command = [*program.command(line, *paths), "--state", str(folder / name)]
            servers.append(stack.enter_context(Server(command, folder / f"{name}.log")))
            return servers[-1]

        serve = f"serve --model {model} --listen 127.0.0.1:0"
        if not node_count:
            yield Deployment(start("serve", serve).address(), servers, [])
            return
        address = start("coordinator", f"coordinator serve --model {model} --listen 127.0.0.1:0 --metrics-listen none").address()
        admin = folder / "coordinator/admin.toml"
        token = folder / "token"
        token.touch(mode=0o600)
        token.write_text(program.run(f"token create --uses {node_count} --admin", admin).output["token"])
        join = f"node join --model {model} --share-memory {node_count}"
        nodes = [start(f"node-{number}", f"{join} --name node-{number} --token-file", token) for number in range(node_count)]

        def have_joined() -> bool:
            for node in nodes:
                node.check_running()
            return bool(program.run("status --admin", admin).output["nodes"]["here"] == node_count)

        wait_until("all nodes have joined", have_joined)
        server = start("serve", f"{serve} --coordinator {address} --generate-on cluster --client", admin)
        yield Deployment(server.address(), servers, nodes)
