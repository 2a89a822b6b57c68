"""Follows the upgrade of docs/reference/operations.md, from a release of an earlier wire version."""

import signal
from argparse import Namespace

from client import Client
from cluster import Cluster, compare_with_one_process, prove_arguments
from shell import obelysk, run


def upgrade(options: Namespace) -> None:
    """The whole cluster stops once, and then goes on with its jobs."""
    assert options.previous, "pass --previous"
    cluster = Cluster(3, 3, program="previous")
    identities = {node["id"] for node in obelysk("node list")}
    team = Client(cluster, "team")
    finished = team.submit(prove_arguments(1))
    team.wait(finished)
    # Running nodes would finish so small a job before the cluster stops.
    for node in cluster.nodes:
        node.process.send_signal(signal.SIGSTOP)
    unfinished = team.submit(prove_arguments(3))
    assert team.unfinished_jobs() == [unfinished]
    old_command = team.command("cluster job list")

    # A node that is stopped politely would finish its work first.
    for node in cluster.nodes:
        node.kill()
    for coordinator in cluster.coordinators:
        coordinator.stop()
    cluster.use("obelysk")
    for machine in cluster.coordinators + cluster.nodes:
        machine.program = "obelysk"
        machine.start()
    cluster.wait_for_voters()
    cluster.wait_for_nodes()
    assert {node["id"] for node in obelysk("node list")} == identities

    team.wait(unfinished)
    for number, job in [(1, finished), (3, unfinished)]:
        team.fetch(job, "team.obk")
        compare_with_one_process(prove_arguments(number), "team.obk")
    assert team.bill()["proved_jobs"] == 2, team.bill()
    cluster.prove(2)
    refusal = run(f"{old_command} 2>&1 || true")
    assert "wire version" in refusal, refusal
