"""Spreads a load over three credentials whose clients get killed, and checks who can reach each job and who pays for it."""

import random
import re
import time
from argparse import Namespace
from collections import Counter
from pathlib import Path

from client import Client
from cluster import JOB_TIMEOUT_S, PROMPT_TOKENS, Cluster, compare_with_one_process, prove_arguments
from load import Load, proof_jobs
from shell import Process, log, run, start, wait_until

LIMITS = {"red": "", "green": "--weight 3", "blue": "--max-priority 2 --max-jobs 16"}
TOKENS = 4


def kill(process: Process, name: str) -> None:
    """Kills a client that writes to `NAME.log`. If it had ended, it must have succeeded."""
    process.kill()
    assert process.wait() <= 0, f"a client exited with {process.returncode}: {log(name)[-2000:]}"
    Path(f"{name}.log").unlink()


class Request:
    """One proof that a team wants. Each way of getting it returns the job's id."""

    def __init__(self, team: Client, number: int, rng: random.Random) -> None:
        self.team = team
        self.name = str(number)
        self.arguments = prove_arguments(number, TOKENS)
        self.proof = f"{number}.obk"
        self.rng = rng

    def attached(self) -> str:
        return str(self.team.call(f"{self.arguments} --out {self.proof}")["job"])

    def detached(self) -> str:
        job = self.team.submit(self.arguments)
        waiting = start(self.name, self.team.command(f"cluster job wait {job}"))
        time.sleep(self.rng.random())
        kill(waiting, self.name)
        self.team.wait(job)
        self.team.fetch(job, self.proof)
        return job

    def interrupted(self) -> str:
        """Kills the client once its job is accepted, and repeats the command."""
        client = start(self.name, self.team.command(f"{self.arguments} --out {self.proof}"))
        wait_until("the job is accepted", lambda: client.poll() is not None or "accepted" in log(self.name), JOB_TIMEOUT_S)
        output = log(self.name)
        kill(client, self.name)
        job: str = re.findall(r"job (\w{64}) accepted", output)[0]
        if job in self.team.unfinished_jobs():
            assert self.attached() == job, "the repeated command did not join its job"
        else:
            # The client may have received its proof, and a repetition would then rightly be a second job.
            self.team.fetch(job, self.proof)
        return job


class TeamLoad(Load):
    def __init__(self, cluster: Cluster, options: Namespace, clients: int) -> None:
        self.seed = options.seed
        self.teams = [Client(cluster, name, limits) for name, limits in LIMITS.items()]
        self.owners: dict[str, Client] = {}
        super().__init__(cluster, options, clients)

    def prove_number(self, number: int, compare: bool) -> None:
        rng = random.Random(f"{self.seed} {number}")
        team = self.teams[number % len(self.teams)]
        request = Request(team, number, rng)
        get_proof = rng.choice([request.attached, request.attached, request.detached, request.interrupted])
        job = get_proof()
        self.finished.append(get_proof.__name__)
        self.owners[job] = team
        if compare:
            compare_with_one_process(request.arguments, request.proof)
        stranger = rng.choice([other for other in self.teams if other is not team])
        stranger.call(f"cluster job fetch {job} --out {job}.obk", code=2)
        team.fetch(job, f"{job}.obk")
        run(f"cmp {request.proof} {job}.obk && rm {request.proof} {job}.obk")

    def lists_own_jobs(self, team: Client) -> bool:
        listed = {job["id"] for job in team.jobs()}
        assert {self.owners[job] for job in listed} == {team}
        # The administrator also sees older jobs of which only the log is left. Those have no owner.
        return listed == {job["id"] for job in proof_jobs() if job["owner"] and self.owners[job["id"]] is team}

    def finish(self) -> None:
        """Each team must see its own jobs and no others, and be billed for each of them once."""
        super().finish()
        assert self.owners.keys() == self.outcomes.keys()
        # Old jobs are dropped periodically, so two lists may differ for a moment.
        wait_until("each team lists exactly its own jobs", lambda: all(map(self.lists_own_jobs, self.teams)))
        for team, jobs in Counter(self.owners.values()).items():
            bill = team.bill()
            print(f"{team.name} had {jobs} jobs, and is billed for {bill}")
            assert (bill["proved_jobs"], bill["failed_jobs"], bill["cancelled_jobs"]) == (jobs, 0, 0)
            assert bill["proved_tokens"] == jobs * (PROMPT_TOKENS + TOKENS)
