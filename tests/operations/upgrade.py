"""Follows the upgrade of docs/reference/operations.md, from a release of an earlier wire version."""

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
    unfinished = team.submit(prove_arguments(2))
    old_command = team.command("job list")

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

    refusal = run(f"{old_command} 2>&1 || true")
    assert "wire version" in refusal, refusal
    team.wait(unfinished)
    for number, job in enumerate([finished, unfinished], 1):
        team.fetch(job, "team.obk")
        compare_with_one_process(prove_arguments(number), "team.obk")
    assert team.bill()["proved_jobs"] == 2, team.bill()
    cluster.prove(3)
