"""Closes the loop of `obelysk cluster autoscale` around real nodes."""

import json
import math
import time
from argparse import Namespace
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import checkpoint
from cluster import OPERATOR, Cluster, connected_nodes
from shell import Process, log, obelysk, run, start, wait_until

FAST = "scale_settle_s = 5\n"


def autoscale(provider: str, options: str, variables: str = "") -> Process:
    command = f"obelysk cluster autoscale --json --interval 2s --cool-down 4s --provider deploy/autoscale/{provider} {options}"
    return start("autoscale", f"NODE_ARGS='--threads 1' {variables} {command}")


def machines(provider: str) -> list[str]:
    return [name for name in run(f"deploy/autoscale/{provider} list").split() if name.startswith("obk-")]


def decisions(action: str) -> list[str]:
    """Returns the reason of each such decision so far."""
    lines = [json.loads(line) for line in log("autoscale").splitlines() if line.startswith("{")]
    return [line["reason"] for line in lines if line["action"] == action]


def from_zero_and_back(cluster: Cluster, provider: str, meanwhile: Callable[[], None] = lambda: None) -> None:
    """A request starts a machine. The autoscaler is killed, and its successor drains and releases that machine."""
    first = autoscale(provider, "--max 1")
    pool = ThreadPoolExecutor()
    proof = pool.submit(cluster.prove)
    name = wait_until("a machine is listed", lambda: machines(provider))[0]
    first.kill()
    meanwhile()
    wait_until("its node joins", connected_nodes)
    proof.result()
    assert [node["name"] for node in obelysk("node list") if node["state"] == "here"] == [name]
    autoscale(provider, "--max 1")
    wait_until("the machine is released", lambda: decisions("stop") and not machines(provider))
    assert len(decisions("start")) == 1 and decisions("stop") == ["it has drained"], log("autoscale")
    run(f"deploy/autoscale/{provider} stop {name}")


def steady(_: Namespace) -> None:
    """A registration gets nodes, and spare nodes do not raise the demand of a constant load."""
    cluster = Cluster(1, 0, FAST)
    autoscaler = autoscale("local", "--max 4")
    obelysk(f"model register {checkpoint.serve(OPERATOR)} --name other --coordinator {cluster.address}")
    wait_until("the machines are released", lambda: not machines("local"))
    assert len(decisions("start")) == 2
    autoscaler.kill()

    node = cluster.add_node("--exit-when-idle 15s")
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        assert node.process.poll() is None, "a node that generates is not idle"
        cluster.generate(4)
        time.sleep(1)
    assert node.process.wait(60) == 0
    node.start(node.arguments.replace("--exit-when-idle 15s", ""))

    for number in range(3):
        cluster.add_node()
        proof = ThreadPoolExecutor().submit(cluster.prove, number)
        while not proof.done():
            cluster.generate(200)
        proof.result()
        desired = wait_until("there is demand", lambda: cluster.generate(4) and obelysk("cluster status")["desired_nodes"])
        print(f"{len(cluster.nodes)} nodes present, {desired} desired")
        assert desired <= 2


def node_seconds_per_job(cluster: Cluster) -> float:
    """Proves a few jobs on a coordinator that has just started, and returns their mean lease time."""
    jobs = 4
    for number in range(jobs):
        cluster.prove(2 * number + 1, compare=False)
    return cluster.coordinators[0].metric("obelysk_lease_duration_seconds_sum") / jobs


def burst(_: Namespace) -> None:
    """Fifty jobs arrive at an empty cluster, whose machines take a minute to start."""
    jobs = 50
    cluster = Cluster(1, 1, FAST)
    # The target is set so that about four machines are needed, however fast this one is.
    target_s = math.ceil(jobs * node_seconds_per_job(cluster) / 4)
    run(f"echo scale_target_s = {target_s} >>settings.toml")
    cluster.coordinators[0].stop()
    cluster.coordinators[0].start()
    cluster.wait_for_nodes()
    # Work that was never measured asks for one node, which would finish these small jobs before a second has started.
    job_s = node_seconds_per_job(cluster)
    needed = math.ceil(jobs * job_s / target_s)
    cluster.nodes.pop().stop()
    wait_until("there is no demand", lambda: obelysk("cluster status")["desired_nodes"] == 0)

    Path("bin/slow").write_text('#!/bin/sh\nsleep 60\nexec obelysk "$@"\n')
    Path("bin/slow").chmod(0o700)
    autoscale("local", f"--max {4 * needed}", "OBELYSK=slow")
    started = time.monotonic()
    list(ThreadPoolExecutor(jobs).map(lambda number: cluster.prove(2 * number + 1, compare=False), range(jobs)))
    proved_s = time.monotonic() - started
    wait_until("the machines are released", lambda: not machines("local"))
    starts = len(decisions("start"))
    print(f"jobs of {job_s:.2f} node-seconds need {needed} machines for {target_s} s, and {starts} were started")
    print(f"all proved after {proved_s:.0f} s, no machine left after {time.monotonic() - started:.0f} s")
    assert starts <= 1.25 * needed and len(decisions("stop")) == starts
