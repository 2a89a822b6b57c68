"""Follows the rolling upgrade of docs/reference/operations.md under load, from the previous release."""

from argparse import Namespace
from copy import copy

from cluster import Cluster, Machine
from load import Load
from shell import obelysk


def workers(model: str) -> set[str]:
    """Returns the nodes whose results are in the proofs of a model."""
    model_id = obelysk(f"model show {model}")["model_id"]
    jobs = [job["id"] for job in obelysk("job list") if job["model"] == model_id]
    return {piece["node"].split()[0] for job in jobs for piece in obelysk(f"job show {job}")["pieces"]}


def upgrade(options: Namespace) -> None:
    assert options.previous, "pass --previous"
    cluster = Cluster(3, 3, program="previous")
    identities = {node["id"] for node in obelysk("node list")}
    load = Load(cluster, options, clients=2, pause_s=1)

    def replace(machine: Machine) -> None:
        assert load.wait_for_proofs(2)
        assert not load.errors
        load.record_jobs()
        print(f"after {load.proofs()} proofs: upgrading {machine.name}")
        machine.stop()
        machine.program = "obelysk"
        machine.start()
        cluster.wait_for_voters()
        cluster.wait_for_nodes()

    leader = cluster.leader()
    for coordinator in sorted(cluster.coordinators, key=lambda machine: machine is leader):
        replace(coordinator)
    # A client of the previous release gives up if the leader stops before it has acknowledged the request.
    assert load.wait_for_proofs(2)
    abandoned = [str(error) for error in load.errors]
    assert all("exited with 3" in error and "job failed" not in error for error in abandoned)
    load.errors.clear()
    replace(cluster.nodes[0])

    # The previous release cannot read layer groups, so only the upgraded node may work on them.
    upgraded = copy(cluster)
    upgraded.program = "obelysk"
    upgraded.publish("grouped", "--trees groups")
    for number in (options.jobs, options.jobs + 1):
        upgraded.prove(number, "grouped")
        load.finished.append("proofs")
    assert workers("grouped") == {"n1"}, workers("grouped")
    assert obelysk("status")["results"]["failed"] == 0

    for node in cluster.nodes[1:]:
        replace(node)
    assert load.wait_for_proofs(2)
    cluster.program = "obelysk"
    assert load.wait_for_proofs(2)
    load.finish(len(abandoned))
    assert {node["id"] for node in obelysk("node list")} == identities
