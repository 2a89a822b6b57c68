"""Injects seeded faults into three coordinators and three nodes while they register, generate and prove."""

import random
import re
import signal
import time
from argparse import Namespace
from collections import Counter
from pathlib import Path
from statistics import median

import checkpoint
from cluster import OPERATOR, Cluster, Machine
from load import Load
from shell import obelysk, run

# Faults are spaced by jobs, so that a seed gives about the same run on a machine of any speed.
MAX_JOBS_BETWEEN_FAULTS = 24
# A coordinator retains the proofs of 256 jobs, so a shorter run is still filling its store.
MIN_JOBS_TO_LEVEL_OFF = 1000
# The allowed growth from the third quarter of a run to the last. A leak in proportion to the jobs would give 1.4.
MAX_GROWTH = 1.2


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
    else:
        partition(cluster, victim, kind, True)
        time.sleep(seconds)
        partition(cluster, victim, kind, False)


def usage_kib(machine: Machine) -> dict[str, int]:
    status = Path(f"/proc/{machine.process.pid}/status").read_text()
    # `du` fails if a file disappears meanwhile, but still prints the sum.
    disk = run(f"du -sk {machine.name} || true").split()[0]
    return {f"{machine.name} memory": int(re.findall(r"RssAnon:\s*(\d+)", status)[0]), f"{machine.name} disk": int(disk)}


def faults(options: Namespace) -> None:
    rng = random.Random(options.seed)
    # No node can hold the model, so that every answer passes through several.
    cluster = Cluster(3, 0)
    for _ in range(3):
        cluster.add_node("--stage-bytes 1")
    # These two processes last for the whole run, so that a leak would show.
    survivors = [cluster.coordinators[-1], cluster.nodes[-1]]
    load = Load(cluster, options, clients=8)
    load.repeat(load.register, 60)
    injected: Counter[str] = Counter()
    samples = []
    deadline = time.monotonic() + 60 * options.minutes
    while load.wait_for_proofs(rng.randint(1, MAX_JOBS_BETWEEN_FAULTS)) and time.monotonic() < deadline:
        victim = rng.choice([cluster.leader()] * 3 + cluster.machines)
        kind = rng.choice(["kill", "kill", "restart", "freeze", "isolate", "split", "mute"])
        if victim in survivors and kind in ("kill", "restart"):
            kind = "freeze"
        # Some outages are shorter than an election, and some longer than `idle_timeout_ms`.
        seconds = rng.uniform(0.2, 8)
        print(f"{time.strftime('%X')} after {load.proofs()} proofs: {kind} {victim.name} for {seconds:.1f} s")
        inject(cluster, victim, kind, seconds)
        injected[kind] += 1
        cluster.wait_for_voters()
        cluster.wait_for_nodes()
        load.record_jobs()
        samples.append(usage_kib(survivors[0]) | usage_kib(survivors[1]))
    print(dict(injected))
    growth = {}
    size = max(1, len(samples) // 4)
    for name in samples[0] if samples else []:
        medians = [median(sample[name] for sample in samples[len(samples) * quarter // 4 :][:size]) for quarter in range(4)]
        print(f"{name} in each quarter, MiB:", *(f"{kib / 1024:.1f}" for kib in medians))
        growth[name] = medians[-1] / max(medians[:-1])
    load.finish()
    assert load.proofs() < MIN_JOBS_TO_LEVEL_OFF or max(growth.values()) < MAX_GROWTH, growth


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
