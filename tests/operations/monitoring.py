"""Evaluates the shipped alerts and KEDA's scaling query in a real Prometheus, while coordinators fail."""

import json
import re
import time
from argparse import Namespace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

from cluster import Cluster
from shell import obelysk, run, start, wait_until

RULES = Path("deploy/prometheus/alerts.yaml")
# These alerts need a lying node, a contract or a day. They get invented samples of series that a coordinator must export.
INVENTED = {
    "ObelyskNodeQuarantined": "obelysk_quarantines_total",
    "ObelyskProofUnverified": 'obelysk_submissions_total{event="unverified"}',
    "ObelyskCertificateExpiring": 'obelysk_certificate_expiry_seconds{holder="node"}',
}


def query(expression: str) -> Any:
    with urlopen(f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': expression})}", timeout=60) as response:
        return json.load(response)["data"]["result"]


def alerts() -> set[str]:
    """Returns the alerts whose condition is met, including those that still wait for their `for`."""
    return {series["metric"]["alertname"] for series in query("ALERTS")}


class InventedSamples(BaseHTTPRequestHandler):
    """Exports small, rising values: counters that increase, and an expiry in the past."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write("".join(f"{series} {time.monotonic()}\n" for series in INVENTED.values()).encode())


def prometheus(_: Namespace) -> None:
    run("for name in c1 c2 c3; do mkdir $name && mount -t tmpfs -o size=96m,mode=700 trial $name; done")
    cluster = Cluster(3, 1)
    (scaling,) = re.findall(r" query: (.*)", Path("deploy/kubernetes/overlays/autoscale/scaledobject.yaml").read_text())
    targets = [f"{machine.address}:7451" for machine in cluster.coordinators]
    settings = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [
            {"job_name": "obelysk", "static_configs": [{"targets": targets}]},
            {"job_name": "invented", "static_configs": [{"targets": ["127.0.0.1:9091"]}]},
        ],
    }
    Path("prometheus.json").write_text(json.dumps(settings))
    start("prometheus", "prometheus --config.file prometheus.json --web.listen-address 127.0.0.1:9090")
    untested = set(re.findall(r"alert: (\w+)", RULES.read_text()))

    def expect(alert: str) -> None:
        wait_until(alert, lambda: alert in alerts())
        untested.remove(alert)

    def desired() -> list[str]:
        return [series["value"][1] for series in query(scaling)]

    wait_until("all is quiet", lambda: query("min(count_over_time(obelysk_leader[1m])) > 3") and not alerts())
    assert desired() == ["0"]
    assert all(query(series) for series in INVENTED.values())
    cluster.nodes.pop().stop()
    prove = cluster.client("prove --model home/models/toy --max-tokens 1 --out p.obk")
    start("client", f"{prove} --ids 1")
    expect("ObelyskNoNodes")
    assert desired() == ["1"]

    first = cluster.leader()
    first.kill()
    expect("ObelyskCoordinatorDown")
    wait_until("the new leader reports the demand", lambda: desired() == ["1"])
    second = cluster.leader()
    second.kill()
    expect("ObelyskNoLeader")
    wait_until("the query is empty, because a follower's 0 would remove every node", lambda: desired() == [], 30)
    first.start()
    second.start()
    wait_until("the cluster is back", lambda: desired() == ["1"] and alerts() == {"ObelyskNoNodes"})

    obelysk(f"job cancel {obelysk('job list')[0]['id']}")
    expect("ObelyskJobsFailed")
    full = cluster.leader()
    run(f"cat /dev/zero >{full.name}/filler", code=1)
    client = start("client", f"{prove} --ids 2")
    expect("ObelyskStoreFailing")
    # As docs/guides/recovery.md says, another coordinator takes over.
    wait_until("another leads", lambda: cluster.leader() is not full)
    cluster.nodes.append(cluster.machines[-1])
    cluster.nodes[0].start()
    assert client.wait(300) == 0
    Thread(target=HTTPServer(("127.0.0.1", 9091), InventedSamples).serve_forever, daemon=True).start()
    for alert in INVENTED:
        expect(alert)
    assert not untested, untested
