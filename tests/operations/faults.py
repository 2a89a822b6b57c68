"""Injects seeded faults into three coordinators and three nodes while they register, generate and prove for three teams."""

import random
import shutil
import signal
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator
from statistics import median

from cluster import Cluster, Machine
from shell import obelysk, run, wait_until
from teams import TeamLoad

# Faults are spaced by jobs, so that a seed gives about the same run on a machine of any speed.
MAX_JOBS_BETWEEN_FAULTS = 24
# A coordinator retains the proofs of 256 jobs, so a shorter run is still filling its store.
MIN_JOBS_TO_LEVEL_OFF = 1000
# The allowed growth from the third quarter of a run to its end. A leak in proportion to the jobs would give 1.6.
MAX_GROWTH = 1.2
KINDS = ["kill", "kill", "restart", "freeze", "isolate", "split", "mute", "wipe", "unfit"]
# Options that make a node useless for the model: too little disk, and only another model.
UNFIT_NODES = ["--fetch-models 100", "--model other/models/other"]


def drop_packets(sender: Machine, to: str, is_dropping: bool) -> None:
    """Drops packets silently, by sending them to a hardware address that nobody has."""
    run(f"ip -n {sender.name} neighbour {'replace' if is_dropping else 'delete'} {to} lladdr 02:00:00:00:00:ff dev cable")


def partition(cluster: Cluster, victim: Machine, kind: str, is_dropping: bool) -> None:
    """`isolate` cuts a machine off from all, `split` from the coordinators, and `mute` drops only what it sends them."""
    for other in cluster.coordinators:
        if other is not victim:
            drop_packets(victim, other.address, is_dropping)
            if kind != "mute":
                drop_packets(other, victim.address, is_dropping)
    if kind == "isolate":
        run(f"ip link set {victim.name} {'nomaster' if is_dropping else 'master switch'}")


def replace_wiped(cluster: Cluster, victim: Machine, seconds: float) -> None:
    """A coordinator loses its disk, and joins again at the same address. Nobody removes its former self."""
    former = cluster.members()[victim.name]["id"]
    victim.kill()
    shutil.rmtree(victim.name)
    time.sleep(seconds)
    cluster.coordinators.remove(victim)
    cluster.join(victim)
    members = obelysk("coordinator members")["members"]
    assert [member["votes"] for member in members] == [True] * 3, members
    assert former not in [member["id"] for member in members], members


def replace_unfit_node(cluster: Cluster, options: str) -> None:
    """Adds a node that cannot serve the model, in place of the last such node. The cluster must know why."""
    if cluster.nodes[-1].name.startswith("unfit"):
        cluster.nodes.pop().stop()
    name = cluster.add_node(options, f"unfit{len(cluster.machines)}").name
    wait_until(
        f"{name} is listed as unfit", lambda: any(node["problems"] for node in obelysk("node list") if node["name"] == name)
    )


def shuffled_kinds(rng: random.Random) -> Iterator[str]:
    """Yields every kind of fault before it repeats them, so that a short run has them all."""
    while True:
        yield from rng.sample(KINDS, len(KINDS))


def inject(cluster: Cluster, victim: Machine, kind: str, seconds: float) -> None:
    if kind == "freeze":
        victim.process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        victim.process.send_signal(signal.SIGCONT)
    elif kind == "kill":
        victim.kill()
        time.sleep(seconds)
        victim.start()
    elif kind == "restart":
        victim.stop()
        victim.start()
    elif kind == "wipe":
        replace_wiped(cluster, victim, seconds)
    else:
        partition(cluster, victim, kind, True)
        time.sleep(seconds)
        partition(cluster, victim, kind, False)


def usage_kib(machines: list[Machine]) -> dict[str, int]:
    usage = {}
    for machine in machines:
        usage[f"{machine.name} memory"] = machine.memory_kib()
        # `du` fails if a file disappears meanwhile, but still prints the sum.
        usage[f"{machine.name} disk"] = int(run(f"du -sk {machine.name} || true").split()[0])
    return usage


def wait_for_level(machines: list[Machine], earlier_kib: dict[str, float]) -> None:
    """Waits, because a leader holds the blobs for a lost coordinator until their transfers time out."""

    def is_level() -> bool:
        return all(kib < MAX_GROWTH * earlier_kib[name] for name, kib in usage_kib(machines).items())

    try:
        wait_until("memory and disk are back at their earlier level", is_level)
    finally:
        print("at the end, MiB:", {name: kib // 1024 for name, kib in usage_kib(machines).items()})


def faults(options: Namespace) -> None:
    rng = random.Random(options.seed)
    # No node can hold the model, so that every answer passes through several.
    cluster = Cluster(3, 0)
    for _ in range(3):
        cluster.add_node("--stage-bytes 1")
    obelysk("--home other model register source --name other --security 110")
    # These two processes last for the whole run, so that a leak would show.
    survivors = [cluster.coordinators[-1], cluster.nodes[-1]]
    load = TeamLoad(cluster, options, clients=8)
    load.repeat(load.register, 60)
    injected: Counter[str] = Counter()
    samples = []
    deadline = time.monotonic() + 60 * options.minutes
    machines = list(cluster.machines)
    kinds = shuffled_kinds(rng)
    max_gap = min(MAX_JOBS_BETWEEN_FAULTS, max(1, options.jobs // len(KINDS)))
    while load.wait_for_proofs(rng.randint(1, max_gap)) and time.monotonic() < deadline:
        kind = next(kinds)
        candidates = [cluster.leader()] * 3 + (machines[:3] if kind == "wipe" else machines)
        if kind in ("kill", "restart", "wipe"):
            candidates = [machine for machine in candidates if machine not in survivors]
        victim = rng.choice(candidates)
        # Some outages are shorter than an election, and some longer than `idle_timeout_ms`.
        seconds = rng.uniform(0.2, 8)
        progress = f"{time.strftime('%X')} after {load.proofs()} proofs"
        if kind == "unfit":
            flaw = UNFIT_NODES[injected[kind] % len(UNFIT_NODES)]
            print(f"{progress}: a node with {flaw}")
            replace_unfit_node(cluster, flaw)
        else:
            print(f"{progress}: {kind} {victim.name} for {seconds:.1f} s")
            inject(cluster, victim, kind, seconds)
        injected[kind] += 1
        cluster.wait_for_voters()
        cluster.wait_for_nodes()
        load.record_jobs()
        samples.append(usage_kib(survivors))
    print(dict(injected))
    earlier_kib = {}
    size = max(1, len(samples) // 4)
    for name in samples[0] if samples else []:
        medians = [median(sample[name] for sample in samples[len(samples) * quarter // 4 :][:size]) for quarter in range(4)]
        print(f"{name} in each quarter, MiB:", *(f"{kib / 1024:.1f}" for kib in medians))
        earlier_kib[name] = max(medians[:-1])
    load.finish()
    if load.proofs() >= MIN_JOBS_TO_LEVEL_OFF:
        wait_for_level(survivors, earlier_kib)
