"""Checks that coordinators with slow disks still answer, although the leader commits a log entry for new connections."""

import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Cluster
from shell import ROOT, obelysk, run

CLIENTS = 4


def disks(_: Namespace) -> None:
    run(f"cc -shared -fPIC -o slow_sync.so '{ROOT}/tests/operations/slow_sync.c'")
    Cluster(3, 0, program="env LD_PRELOAD=./slow_sync.so obelysk")
    Path("slow").touch()

    def seconds(line: str) -> float:
        started = time.monotonic()
        obelysk(line)
        return time.monotonic() - started

    times = list(ThreadPoolExecutor(CLIENTS).map(seconds, ["cluster job list", "node list"] * CLIENTS))
    print(f"{len(times)} commands took {min(times):.1f} to {max(times):.1f} s")
    assert min(times) > 1, "the disks were not slowed down"
