"""Measures what a change of leader costs: a new client's delay, a job's standstill and the autoscaler's demand."""

import json
import signal
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import checkpoint
from client import Client
from cluster import JOB_TIMEOUT_S, OPERATOR, Cluster, job_events, prove_arguments
from shell import log, obelysk, run, wait_until

MAX_STANDSTILL_S = 5
# The allowed relative change of the wanted nodes.
MAX_DEMAND_CHANGE = 0.25
# The demand is watched for longer than this, so that a leader which only delays its decrease would fail.
SETTLE_S = 4
# Such a job takes long enough to be interrupted, and its items are still much shorter than a standstill.
TOKENS = 200


def failover(_: Namespace) -> None:
    """Times new client processes whose first address is a dead or silent former leader."""
    cluster = Cluster(3, 1)
    first = cluster.coordinators[0]

    first.process.send_signal(signal.SIGSTOP)
    cluster.generate(4)
    request = cluster.client("generate --model toy --ids 1,2 --max-tokens 4")
    # The baseline is a client that has the new leader in place of the first coordinator.
    leader = f"{cluster.leader().name}.example"
    Path("direct.toml").write_text(Path("client/client.toml").read_text().replace("c1.example", leader))
    baseline = f"{request.replace('c1.example', leader)} --client direct.toml"

    def milliseconds(line: str) -> float:
        started = time.monotonic()
        run(line)
        return 1000 * (time.monotonic() - started)

    for state in ["frozen", "dead"]:
        # The two clients take turns, so that a change in the machine's load affects both.
        added = median(milliseconds(request) - milliseconds(baseline) for _ in range(25))
        print(f"a {state} first coordinator adds a median of {added:.0f} ms")
        assert added < 60
        first.process.kill()
    obelysk(f"model register {checkpoint.serve(OPERATOR)} --name other --trust-nodes --coordinator {cluster.address}")


def standstill(options: Namespace) -> None:
    """Kills the leader during a job, with default settings. Both the node and the waiting client must carry on."""
    cluster = Cluster(3, 1, idle_timeout_ms=None)

    def prove(number: int) -> tuple[list[Any], float]:
        """Returns the leader's log of the job, and the time from its end until the client had the proof."""
        output = run(cluster.client(f"{prove_arguments(2 * number + 1, TOKENS)} --out p.obk"), timeout_s=JOB_TIMEOUT_S)
        ended_unix_s = time.time()
        events = job_events(json.loads(output)["job"])
        return events, ended_unix_s - events[-1]["unix_ms"] / 1000

    _, usual_lag_s = prove(0)
    standstills = []
    for number in range(1, options.rounds + 1):
        leader = cluster.leader()
        results = log(leader.name).count("accepted")
        client = ThreadPoolExecutor().submit(prove, number)
        while log(leader.name).count("accepted") == results and not client.done():
            time.sleep(0.01)
        killed_unix_s = time.time()
        leader.kill()
        # A machine that loses power does not even answer that the port is closed.
        is_unplugged = number % 2 == 0
        if is_unplugged:
            run(f"ip link set {leader.name} nomaster")
        events, lag_s = client.result()
        delay_s = max(0, lag_s - usual_lag_s)
        accepted = [event["unix_ms"] / 1000 for event in events if event["event"] == "accepted"]
        assert accepted, "the job ended before its leader was killed"
        gap_s = accepted[0] - killed_unix_s
        fate = "unplugged" if is_unplugged else "killed"
        print(f"{leader.name} {fate}: the next result came after {gap_s:.1f} s, and the client was {delay_s:.1f} s late")
        standstills.append(gap_s + delay_s)
        run(f"ip link set {leader.name} master switch")
        leader.start()
        cluster.wait_for_voters()
    print(f"a job stood still for a median of {median(standstills):.1f} s, and at most {max(standstills):.1f} s")
    assert max(standstills) <= MAX_STANDSTILL_S


def demand(options: Namespace) -> None:
    """Changes the leader while jobs wait without nodes. Every later leader must want as many nodes as the first."""
    # With so short a target, a few small jobs stand for a long queue.
    cluster = Cluster(3, 1, f"scale_target_s = 1\nscale_settle_s = {SETTLE_S}\n")
    client = Client(cluster, "team")
    for number in (1, 3):
        client.wait(client.submit(prove_arguments(number, TOKENS)))
    cluster.nodes.pop().stop()
    for number in range(2, 26):
        client.submit(prove_arguments(2 * number + 1, TOKENS))

    def readings() -> list[int]:
        """Returns what the autoscaler would read, from the leader's first answer on."""
        wanted = [wait_until("a coordinator leads", lambda: obelysk("cluster status"))["desired_nodes"]]
        for _ in range(2 * SETTLE_S):
            time.sleep(1)
            wanted.append(obelysk("cluster status")["desired_nodes"])
        return wanted

    before = readings()[-1]
    assert before * MAX_DEMAND_CHANGE >= 1, f"the queue needs only {before} nodes, which is too few to compare"
    for number in range(options.rounds):
        leader = cluster.leader()
        # A rolling upgrade stops the leader, which then hands over.
        stop = leader.stop if number % 2 else leader.kill
        stop()
        after = readings()
        print(f"{stop.__name__} {leader.name}: {before} nodes were wanted, and then {min(after)} to {max(after)}")
        assert all(abs(wanted / before - 1) <= MAX_DEMAND_CHANGE for wanted in after), after
        leader.start()
        cluster.wait_for_voters()
