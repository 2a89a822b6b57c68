"""Runs the shipped job file and providers on a real Nomad agent and a real Slurm, to verified proofs."""

import json
import os
from argparse import Namespace
from pathlib import Path

from cluster import Cluster, connected_nodes
from scaling import FAST, from_zero_and_back
from shell import log, run, start, wait_until


def nomad(_: Namespace) -> None:
    cluster = Cluster(1, 0, FAST)
    settings = {
        "data_dir": f"{Path.cwd()}/nomad",
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
        "disable_update_check": True,
        "consul": {"address": "unix:///run/none", "auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
        "server": {"enabled": True, "bootstrap_expect": 1},
        "client": {
            "enabled": True,
            "network_interface": "lo",
            # In MHz. The job reserves a core, which counts with its real frequency.
            "cpu_total_compute": 100_000,
            "options": {
                "driver.allowlist": "raw_exec",
                # This leaves out the fingerprints of clouds, which would query metadata servers.
                "fingerprint.allowlist": "arch,cpu,host,memory,network,nomad,signal,storage",
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
            },
        },
    }
    Path("agent.json").write_text(json.dumps(settings))
    Path("driver.hcl").write_text('plugin "raw_exec" {\n config {\n enabled = true\n }\n}\n')
    # Without root, the agent needs no control groups.
    start("nomad", "unshare --map-user=nobody nomad agent -config agent.json -config driver.hcl")
    wait_until("Nomad's client is ready", lambda: "node registration complete" in log("nomad"))
    variables = {"binary": f"{Path.cwd()}/bin/obelysk", "machines": "1", "cores": "1", "memory_mb": "1024"}
    os.environ.update({f"NOMAD_VAR_{name}": value for name, value in variables.items()})
    for line in Path("deploy/nomad/node.nomad.hcl").read_text().splitlines():
        if line.startswith("#   nomad"):
            run(line.removeprefix("#"))
    wait_until("the node joins", connected_nodes)
    cluster.prove()
    run("nomad job stop obelysk-node")
    wait_until("the node drains", lambda: "Exit Code: 0" in run("nomad job allocs -json obelysk-node"))
    from_zero_and_back(cluster, "nomad")
    run("nomad job status obelysk-node")


def slurm(_: Namespace) -> None:
    cluster = Cluster(1, 0, FAST)
    run("mount -t overlay trial -o lowerdir=tools/usr:/usr /usr && mkdir -m 755 /run/munge /run/slurm")
    run("head -c 64 /dev/urandom >/run/munge/key")
    start("munge", "munged --foreground --key-file /run/munge/key --seed-file /run/munge/seed")
    wait_until("MUNGE answers", lambda: run("munge --no-input"))
    Path("slurm.conf").write_text("""
ClusterName=trial
SlurmctldHost=trial(127.0.0.1)
StateSaveLocation=/run/slurm/state
SlurmdSpoolDir=/run/slurm/spool
ProctrackType=proctrack/linuxproc
MailProg=/bin/true
SlurmdParameters=config_overrides
NodeName=trial NodeAddr=127.0.0.1 CPUs=1
PartitionName=all Nodes=trial Default=YES
""")
    # No job uses control groups, but slurmd exits if it cannot detect their version.
    Path("cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    os.environ["SLURM_CONF"] = f"{Path.cwd()}/slurm.conf"
    start("slurmctld", "slurmctld-wlm -D")
    start("slurmd", "slurmd-wlm -D -d /usr/sbin/slurmstepd-wlm")
    wait_until("Slurm's node is idle", lambda: run("sinfo --noheader --format %T").strip() == "idle")
    run("sbatch --hold --job-name bystander --wrap true")
    from_zero_and_back(cluster, "slurm")
    run("deploy/autoscale/slurm start obk-cancelled && deploy/autoscale/slurm stop obk-cancelled")
    wait_until("only the other job is left", lambda: run("deploy/autoscale/slurm list").split() == ["bystander"])
