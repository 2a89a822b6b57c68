"""Follows the rolling upgrade of docs/reference/operations.md under load, from the previous release."""

from argparse import Namespace

from client import Client
from cluster import Cluster, Machine, prove_arguments
from load import Load
from shell import obelysk, run


def upgrade(options: Namespace) -> None:
    """The load comes from clients of the previous release until the end. A client of this release works beside them."""
    assert options.previous, "pass --previous"
    cluster = Cluster(3, 3, program="previous")
    identities = {node["id"] for node in obelysk("node list")}
    team = Client(cluster, "team")
    load = Load(cluster, options, clients=2, pause_s=1)
    # The load never reaches these numbers.
    numbers = iter(range(options.jobs, 2 * options.jobs))

    def work(step: str) -> None:
        """Every client must get proofs, and every process must still be there."""
        print(f"after {load.proofs()} proofs: {step}")
        team.call(f"{prove_arguments(next(numbers))} --out team.obk")
        load.finished.append("proofs")
        assert load.wait_for_proofs(2)
        assert not load.errors, load.errors
        load.record_jobs()
        assert all(machine.process.poll() is None for machine in cluster.machines)
        cluster.wait_for_voters()

    def replace(machine: Machine) -> None:
        machine.stop()
        machine.program = "obelysk"
        machine.start()
        cluster.wait_for_voters()
        cluster.wait_for_nodes()
        work(f"{machine.name} is upgraded")

    def lead(machine: Machine) -> None:
        cluster.transfer(machine)
        followers = " and ".join(other.program for other in cluster.coordinators if other is not machine)
        work(f"{machine.name} leads with {machine.program}, and {followers} follow")

    def prove_detached() -> None:
        job = team.submit(prove_arguments(next(numbers)))
        team.wait(job)
        team.fetch(job, "team.obk")
        load.finished.append("proofs")

    leader = cluster.leader()
    first, second, last = sorted(cluster.coordinators, key=lambda machine: machine is leader)
    # Release 0.2.0 does not replicate the owners of jobs.
    has_durable_owners = run("previous -V").split()[1] != "0.2.0"
    held = team.submit(prove_arguments(next(numbers))) if has_durable_owners else None
    if held:
        team.wait(held)
        load.finished.append("proofs")
    replace(first)
    # An election can put an upgraded coordinator in charge at any time. It must write nothing that stops the others.
    lead(first)
    if has_durable_owners:
        prove_detached()
    else:
        # The owner of a detached job would be lost with this leader.
        refusal = run(team.command(f"{prove_arguments(next(numbers))} --detach") + " 2>&1 || true")
        assert "without --detach" in refusal, refusal
    lead(last)
    replace(second)
    lead(second)

    # Once all are upgraded, the leader replicates the usage that it has counted so far.
    replace(last)
    assert cluster.leader() is second
    prove_detached()
    bill = team.bill()
    assert bill["proved_jobs"] >= 3, bill
    second.kill()
    second.start()
    cluster.wait_for_voters()
    cluster.transfer(first)
    assert team.bill() == bill, (team.bill(), bill)
    cluster.wait_for_nodes()
    work("the leader was killed")

    for node in cluster.nodes:
        replace(node)
    cluster.program = "obelysk"
    work("the clients are upgraded")
    if held:
        # This proof was made before the upgrade, and has waited for its owner since.
        team.fetch(held, "team.obk")
    load.finish()
    assert {node["id"] for node in obelysk("node list")} == identities
