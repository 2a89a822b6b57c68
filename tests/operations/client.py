"""Acts as one team: with a credential and a home folder of its own, and only through the commands that a client may use."""

import json
import time
from pathlib import Path
from typing import Any

from cluster import JOB_TIMEOUT_S, Cluster
from shell import obelysk, run


class Client:
    def __init__(self, cluster: Cluster, name: str, limits: str = "") -> None:
        self.cluster = cluster
        self.name = name
        self.first_day = time.strftime("%F", time.gmtime())
        Path(name).mkdir()
        self.id = obelysk(f"cluster client create {name} --out {name}/client.toml {limits}")["id"]

    def command(self, arguments: str) -> str:
        if not arguments.startswith("cluster job"):
            arguments += f" --coordinator {self.cluster.address}"
        return f"{self.cluster.program} --home {self.name} {arguments} --client {self.name}/client.toml --json"

    def call(self, arguments: str, code: int = 0) -> Any:
        return json.loads(run(self.command(arguments), code, JOB_TIMEOUT_S))

    def submit(self, arguments: str) -> str:
        """Runs a `prove` command without waiting, and returns its job's id."""
        return str(self.call(f"{arguments} --detach")["job"])

    def wait(self, job: str) -> None:
        assert self.call(f"cluster job wait {job}")["state"] == "done"

    def fetch(self, job: str, proof: str) -> None:
        self.call(f"cluster job fetch {job} --out {proof}")

    def jobs(self) -> list[Any]:
        return list(self.call("cluster job list --all"))

    def unfinished_jobs(self) -> list[str]:
        return [job["id"] for job in self.jobs() if job["ended_unix_s"] is None]

    def bill(self) -> dict[str, float]:
        """Returns the usage that the operator exports for this client. A trial may cross the end of a month."""
        (row,) = (row for row in obelysk(f"cluster client usage --from {self.first_day}") if row["owner"] == self.id)
        return {key: value for key, value in row.items() if key not in ("owner", "name")}
