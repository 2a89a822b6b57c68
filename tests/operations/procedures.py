"""Follows the manual's procedures step by step. Their commands must be in the manual, word for word."""

import re
import shutil
from argparse import Namespace
from pathlib import Path

from cluster import LISTEN, PEER_LISTEN, Cluster, connected_nodes
from shell import ROOT, log, obelysk, run, start, wait_until


def documented(page: str, arguments: str) -> str:
    (path,) = ROOT.glob(f"docs/*/{page}.md")
    assert f"obelysk {arguments}" in " ".join(path.read_text().split()), arguments
    return arguments


def guide(_: Namespace) -> None:
    """Runs the commands of docs/guides/cluster-setup.md from empty home folders, with the built-in model."""
    run("echo 127.0.0.1 c1.example >>hosts")
    token = address = ""
    page = (ROOT / "docs/guides/cluster-setup.md").read_text().replace("\\\n", "")
    for line in re.findall(r"^\$ (.*)", page.replace("smollm2", "pocket").replace(" --chat ", " "), re.MULTILINE):
        print(line)
        line = line.replace("TOKEN", token).replace("ADDRESS", address).replace("obelysk node", "obelysk --home node node")
        if "coordinator serve" in line:
            start("coordinator", line)
            address = wait_until("it listens", lambda: re.findall(r"^address +(\S+)", log("coordinator"), re.MULTILINE))[0]
        elif "node join" in line:
            start("node", line)
            wait_until("the node joins", connected_nodes)
        else:
            output = run(line, timeout_s=900)
            token = token or "".join(re.findall(r"obelysk node join (\S+)", output))
    assert obelysk("verify p.obk --model pocket")["accepted"]
    generate = "generate --model pocket --prompt 'In the' --max-tokens 4"
    assert obelysk(f"--home laptop {generate} --coordinator {address} --client client.toml")["ids"] == obelysk(generate)["ids"]


def restart_nodes_with_tokens(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.process.terminate()
        node.process.wait(60)
        cluster.give_token(node)
        node.start()
    cluster.wait_for_nodes()


def move_the_coordinator(cluster: Cluster) -> None:
    identity = obelysk("node list")[0]["id"]
    cluster.coordinators.pop().stop()
    moved = cluster.add_machine("moved")
    run("mkdir moved && cp -a c1/coordinator moved")
    cluster.serve(moved, f"coordinator serve {LISTEN} --advertise moved.example")
    cluster.coordinators.append(moved)
    cluster.administer(moved)
    restart_nodes_with_tokens(cluster)
    assert [node["id"] for node in obelysk("node list")] == [identity]


def grow_to_three(cluster: Cluster) -> None:
    first = cluster.coordinators[0]
    first.stop()
    serve = documented("operations", f"coordinator serve {LISTEN} {PEER_LISTEN} --advertise")
    cluster.serve(first, f"{serve} {first.name}.example")
    cluster.administer(first)
    documented("operations", f"coordinator join --admin admin.toml {LISTEN} {PEER_LISTEN} --advertise c2.example")
    for _ in range(2):
        cluster.join(cluster.add_machine(f"c{len(cluster.machines)}"))
    cluster.administer(first)


def replace_a_coordinator(cluster: Cluster) -> None:
    lost = cluster.leader()
    lost.kill()
    cluster.coordinators.remove(lost)
    obelysk(documented("operations", "coordinator remove ID").replace("ID", cluster.members()[lost.name]["id"]))
    cluster.join(cluster.add_machine("spare"))
    cluster.administer(cluster.coordinators[0])


def replace_a_leaked_file(cluster: Cluster) -> None:
    obelysk(documented("operations", "cluster admin create new.toml"))
    obelysk(documented("operations", "cluster admin revoke-others --admin new.toml"))
    run("obelysk cluster status", code=3)
    for machine in cluster.coordinators:
        shutil.copy("new.toml", f"{machine.name}/coordinator/admin.toml")
    cluster.administer(cluster.coordinators[0])


def recover_a_lost_majority(cluster: Cluster) -> None:
    leader = cluster.leader()
    *lost, survivor = sorted(cluster.coordinators, key=lambda machine: machine is not leader)
    for machine in lost:
        machine.kill()
    survivor.stop()
    run(survivor.command(documented("recovery", "coordinator recover --keep-nodes --keep-clients")))
    cluster.serve(survivor, f"coordinator serve {LISTEN} {PEER_LISTEN} --advertise {survivor.name}.example")
    run("obelysk cluster status", code=3)
    cluster.coordinators = [survivor]
    cluster.administer(survivor)
    cluster.wait_for_nodes()
    for machine in lost:
        shutil.rmtree(machine.name)
        cluster.join(machine)
    cluster.administer(survivor)


def restore_a_backup(cluster: Cluster) -> None:
    obelysk(documented("recovery", "coordinator backup BACKUP"))
    obelysk(f"cluster client revoke {obelysk('cluster client list')[0]['id']}")
    for machine in cluster.coordinators:
        machine.kill()
        shutil.rmtree(machine.name)
    restored = cluster.add_machine("restored")
    run(restored.command(documented("recovery", "coordinator restore BACKUP") + " --config settings.toml"))
    cluster.serve(restored, f"coordinator serve {LISTEN} --advertise restored.example")
    cluster.coordinators = [restored]
    cluster.administer(restored)
    grow_to_three(cluster)
    restart_nodes_with_tokens(cluster)
    assert "revoked" in run(cluster.client("generate --model toy --ids 1"), code=3)
    obelysk(documented("recovery", "cluster client create NAME"))
    Path("client.toml").replace("client/client.toml")


def recovery(_: Namespace) -> None:
    """Takes one cluster through every disaster, with a proof after each."""
    cluster = Cluster(1, 1)
    for procedure in [
        move_the_coordinator,
        grow_to_three,
        replace_a_coordinator,
        replace_a_leaked_file,
        recover_a_lost_majority,
        restore_a_backup,
    ]:
        print(procedure.__name__.replace("_", " "))
        procedure(cluster)
        cluster.prove()
