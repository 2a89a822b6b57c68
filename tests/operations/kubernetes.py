"""Applies the manifests to a real kube-apiserver with etcd and the workload controllers, and runs the provider there.

There is no kubelet, so pods are created and admitted, but stay pending. This file starts the provider's pod by hand.
"""

import json
import secrets
import shlex
from argparse import Namespace
from functools import partial
from pathlib import Path
from typing import Any

from cluster import OPERATOR, Cluster
from scaling import FAST, from_zero_and_back, machines
from shell import run, start, wait_until

# deploy/check validates the ScaledObject against KEDA's schema. Here its kind only has to exist.
SCALED_OBJECT = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: scaledobjects.keda.sh}
spec:
  group: keda.sh
  scope: Namespaced
  names: {kind: ScaledObject, plural: scaledobjects}
  versions:
    - {name: v1alpha1, served: true, storage: true,
       schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
"""


def get(what: str) -> Any:
    return json.loads(run(f"kubectl --namespace obelysk get {what} --output json"))


def start_servers() -> None:
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl ecparam -name prime256v1 -genkey -noout -out account.key")
    start("etcd", "etcd --data-dir /run/etcd")
    start(
        "apiserver",
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address {OPERATOR}"
        " --cert-dir certificates --token-auth-file tokens.csv --service-cluster-ip-range 10.78.0.0/24"
        " --service-account-issuer trial --service-account-key-file account.key --service-account-signing-key-file account.key",
    )
    run("kubectl config set-cluster trial --server https://127.0.0.1:6443 --certificate-authority certificates/apiserver.crt")
    run(f"kubectl config set-credentials admin --token {token}")
    run("kubectl config set-context trial --cluster trial --user admin && kubectl config use-context trial")
    wait_until("the API server is ready", lambda: run("kubectl get --raw /readyz"))
    start(
        "controllers",
        "kube-controller-manager --kubeconfig .kube/config --leader-elect=false --secure-port 0"
        " --controllers deployment,replicaset,statefulset,job,serviceaccount,namespace,pvc-protection",
    )
    run(f"kubectl create --filename - <<<'{SCALED_OBJECT}'")


def has_pods(coordinators: int) -> bool:
    owners = [pod["metadata"]["ownerReferences"][0]["kind"] for pod in get("pods")["items"]]
    return owners.count("StatefulSet") == coordinators and {"Job", "ReplicaSet"} <= set(owners)


def start_pod() -> None:
    """Runs the container's command line, with its variables and settings, as a process."""
    (name,) = machines("kubernetes")
    pod = get(f"pod {name}")
    assert "ownerReferences" not in pod["metadata"], "the Deployment would delete this pod"
    container = pod["spec"]["containers"][0]
    (token,) = (variable["value"] for variable in container["env"] if variable["name"] == "OBELYSK_TOKEN")
    arguments = shlex.join(container["args"]).replace("$(POD_NAME)", name).replace("/etc/obelysk", "deploy/kubernetes/base")
    run("mkdir pod && cp -r home/models pod")
    start("pod", f"OBELYSK_HOME=pod OBELYSK_TOKEN={token} obelysk {arguments}")


def kubernetes(_: Namespace) -> None:
    cluster = Cluster(1, 0, FAST)
    start_servers()
    for folder in [*sorted(Path("deploy/kubernetes/overlays").iterdir()), Path("deploy/kubernetes/base")]:
        run("kubectl delete namespace obelysk --ignore-not-found")
        run(f"kubectl apply --validate=strict --warnings-as-errors --kustomize {folder}")
        wait_until("the pods are admitted", partial(has_pods, 3 if folder.name == "several" else 1))
        print(f"applied {folder.name}")
    run("kubectl --namespace obelysk scale deployment obelysk-node --replicas 0")
    from_zero_and_back(cluster, "kubernetes", start_pod)
