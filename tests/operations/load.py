"""Keeps a cluster busy with proofs, answers and registrations, and checks each of them. No failed command is repeated."""

import itertools
import json
import threading
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import checkpoint
from cluster import JOB_TIMEOUT_S, OPERATOR, Cluster
from shell import obelysk, run, wait_until

ANSWER_TOKENS = 50


def proof_jobs() -> list[Any]:
    """Lists the jobs without registrations, which run again under one id when they are repeated."""
    return [job for job in obelysk("cluster job list --all") if job["kind"] == "prove"]


class Load:
    def __init__(self, cluster: Cluster, options: Namespace, clients: int, pause_s: float = 0) -> None:
        self.cluster = cluster
        self.jobs = options.jobs
        self.compare_every = options.compare_every
        self.numbers = itertools.count()
        self.finished: list[str] = []
        self.errors: list[Exception] = []
        self.stopping = threading.Event()
        self.threads: list[threading.Thread] = []
        # For each job, the outcomes that `job list` has shown.
        self.outcomes: dict[str, set[str]] = defaultdict(set)
        self.answer = obelysk(f"generate --model toy --ids 1,2 --max-tokens {ANSWER_TOKENS}")["ids"]
        self.model_id = obelysk("model show toy")["model_id"]
        self.source = checkpoint.serve(OPERATOR)
        for _ in range(clients):
            self.repeat(self.prove, pause_s)
        self.repeat(self.generate, 20)

    def repeat(self, work: Callable[[], None], pause_s: float) -> None:
        def loop() -> None:
            while not self.stopping.wait(pause_s):
                try:
                    work()
                except Exception as error:
                    print(f"FAILED to {work.__name__}: {error!r}")
                    self.errors.append(error)

        self.threads.append(threading.Thread(target=loop, daemon=True))
        self.threads[-1].start()

    def prove(self) -> None:
        number = next(self.numbers)
        if number >= self.jobs:
            self.stopping.set()
            return
        self.prove_number(number, compare=number % self.compare_every == 0)
        self.finished.append("proofs")

    def prove_number(self, number: int, compare: bool) -> None:
        self.cluster.prove(number, compare)

    def generate(self) -> None:
        assert self.cluster.generate(ANSWER_TOKENS) == self.answer
        self.finished.append("answers")

    def register(self) -> None:
        line = self.cluster.client(f"model register {self.source} --name toy --replace --admin admin.toml")
        assert json.loads(run(line.replace("--home client", "--home registrar")))["model_id"] == self.model_id
        self.finished.append("registrations")

    def proofs(self) -> int:
        return self.finished.count("proofs")

    def wait_for_proofs(self, count: int) -> bool:
        """Waits for that many further proofs. Returns whether there are still jobs to submit."""
        target = self.proofs() + count
        wait_until("further jobs end", lambda: self.stopping.is_set() or self.proofs() >= target, JOB_TIMEOUT_S)
        return not self.stopping.is_set()

    def record_jobs(self) -> None:
        """Reads the coordinators' records, which must happen before they drop old jobs."""
        for job in wait_until("jobs are listed", proof_jobs):
            if job["state"] in ("done", "failed") or self.outcomes[job["id"]]:
                self.outcomes[job["id"]].add(f"{job['state']} {job['proof']}")

    def finish(self) -> None:
        """Waits for the clients. Each submission must have become one job that ended once, with a proof."""
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        self.record_jobs()
        print(dict(Counter(self.finished)))
        assert not self.errors, self.errors
        changed = {job: outcomes for job, outcomes in self.outcomes.items() if len(outcomes) > 1}
        assert not changed, f"the outcomes of jobs changed: {changed}"
        done = sum(outcome.startswith("done") for outcomes in self.outcomes.values() for outcome in outcomes)
        assert self.proofs() == done == len(self.outcomes), (self.proofs(), done, len(self.outcomes))
        assert all(node["state"] != "quarantined" for node in obelysk("node list"))
