"""Keeps a valid join token in a Secret, for new node pods. Runs beside each coordinator; only the leader's copy acts.

A token is replaced once it is revoked, unknown to the cluster, or close to its end.
"""

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

SECRET = "obelysk-join-token"
# The Service, whose name stands for all coordinators.
ADDRESS = "obelysk-coordinator:7450"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
LIFETIME = "90d"
# This leaves an operator a month to notice that replacing fails.
MIN_REMAINING_S = 30 * 86_400
CHECK_INTERVAL_S = 60
RETRY_INTERVAL_S = 10
TIMEOUT_S = 60


def obelysk(*arguments: str) -> Any:
    ended = subprocess.run(["obelysk", "cluster", *arguments, "--json"], stdout=subprocess.PIPE, timeout=TIMEOUT_S, check=False)
    if ended.returncode:
        raise RuntimeError(f"`obelysk cluster {' '.join(arguments)}` failed: {ended.stdout.decode(errors='replace').strip()}")
    return json.loads(ended.stdout)


def request_secret(patch: object = None) -> Any:
    """Returns the Secret, after applying the patch if there is one."""
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    server = f"{f'[{host}]' if ':' in host else host}:{os.environ['KUBERNETES_SERVICE_PORT']}"
    request = Request(
        f"https://{server}/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/secrets/{SECRET}",
        method="PATCH" if patch else "GET",
        data=json.dumps(patch).encode() if patch else None,
        # The kubelet rotates the account's token, so it is read every time.
        headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/merge-patch+json"},
    )
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt")))
    with opener.open(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def renew() -> None:
    if not obelysk("coordinator", "alive")["leads"]:
        return
    secret = request_secret()
    stored = {key: base64.b64decode(value).decode() for key, value in secret.get("data", {}).items()}
    cluster = obelysk("status")["cluster"]
    if stored.get("cluster", cluster) != cluster:
        # A new token would move all nodes to a cluster without the credentials, usage and jobs.
        raise RuntimeError(f"it is for the cluster {stored['cluster']}, not {cluster}; restore a backup, or empty the Secret")
    stored_id = stored.get("id")
    current = next((token for token in obelysk("token", "list") if token["id"] == stored_id and token["state"] == "open"), None)
    if current and current["expires_unix_s"] - time.time() > MIN_REMAINING_S:
        return
    created = obelysk("token", "create", "--uses", "unlimited", "--ttl", LIFETIME, "--address", ADDRESS)
    try:
        # With the version, the patch fails if another leader's copy wrote in the meantime.
        version = {"resourceVersion": secret["metadata"]["resourceVersion"]}
        request_secret({"metadata": version, "stringData": {"id": created["id"], "token": created["token"], "cluster": cluster}})
    except Exception:
        obelysk("token", "revoke", created["id"])
        raise
    if current:
        obelysk("token", "revoke", current["id"])
    print(f"stored the join token {created['id']} in the Secret {SECRET}", flush=True)


def main() -> None:
    # A container's first process ignores signals that it does not handle.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    while True:
        try:
            renew()
            time.sleep(CHECK_INTERVAL_S)
        except Exception as error:
            # Exiting would make the coordinator's pod unready.
            print(f"cannot renew the join token in the Secret {SECRET}: {error}", file=sys.stderr, flush=True)
            time.sleep(RETRY_INTERVAL_S)


main()
