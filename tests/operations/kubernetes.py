"""Applies the manifests to a real kube-apiserver with etcd and the workload controllers, and runs the provider there.

There is no kubelet, so pods are created and admitted, but run only if this trial starts their containers as processes.
"""

import base64
import secrets
from argparse import Namespace
from functools import partial
from pathlib import Path

from cluster import OPERATOR, Cluster, connected_nodes
from kubernetes_pods import api, container_of, mount_volumes, pods, report_ready, secret, start_container
from scaling import FAST, from_zero_and_back, machines
from shell import ROOT, log, obelysk, run, start, wait_until

# Every overlay must upgrade the manifests of these commits.
RELEASES = ["7ca264fa", "c9cbc35e", "d9c75eaa", "23ed229c"]
SECRET = "obelysk-join-token"
GATE = "wait-for-coordinators"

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


def start_servers() -> None:
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl ecparam -name prime256v1 -genkey -noout -out account.key")
    start("etcd", "etcd --data-dir /run/etcd")
    start(
        "apiserver",
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address {OPERATOR} --advertise-address {OPERATOR}"
        " --authorization-mode RBAC --cert-dir certificates --token-auth-file tokens.csv --service-cluster-ip-range 10.78.0.0/24"
        " --service-account-issuer trial --service-account-key-file account.key --service-account-signing-key-file account.key",
    )
    run(f"kubectl config set-cluster trial --server https://{OPERATOR}:6443 --certificate-authority certificates/apiserver.crt")
    run(f"kubectl config set-credentials admin --token {token}")
    run("kubectl config set-context trial --cluster trial --user admin && kubectl config use-context trial")
    wait_until("the API server is ready", lambda: run("kubectl get --raw /readyz"))
    start(
        "controllers",
        "kube-controller-manager --kubeconfig .kube/config --leader-elect=false --secure-port 0"
        " --controllers deployment,replicaset,statefulset,job,serviceaccount",
    )
    run(f"kubectl create --filename - <<<'{SCALED_OBJECT}'")


def apply(folder: Path, namespace: str) -> None:
    """Applies a kustomization in a namespace of its own, because emptying one takes long."""
    Path("applied").mkdir(exist_ok=True)
    Path("applied/kustomization.yaml").write_text(f"namespace: {namespace}\nresources: [../{folder}]\n")
    run("kubectl apply --validate=strict --warnings-as-errors --kustomize applied")


def wait_for_pods(folder: Path, namespace: str) -> None:
    coordinators = 3 if folder.name == "several" else 1
    wait_until("the coordinators are admitted", lambda: len(report_ready(namespace, "coordinator")) == coordinators)
    wait_until("nodes are admitted", partial(pods, namespace, "node"))
    if not folder.name.startswith("large-models"):
        wait_until("the Job is admitted", partial(pods, namespace, "register"))


def upgrade(release: str, earlier: Path, folder: Path) -> None:
    """One `kubectl apply` replaces the coordinators. Old nodes stay for as long as the new ones wait."""
    namespace = f"{folder.name}-{release}"
    apply(earlier, namespace)
    wait_for_pods(folder, namespace)
    deployment = f"kubectl --namespace {namespace} get deployment obelysk-node"
    replicas = int(run(f"{deployment} --output jsonpath={{.spec.replicas}}"))
    wait_until("the old nodes are ready", lambda: len(report_ready(namespace, "node")) == replicas)
    coordinators = len(pods(namespace, "coordinator"))
    apply(folder, namespace)

    def new_coordinators() -> int:
        return sum(bool(container_of(pod, "join-token")) for pod in report_ready(namespace, "coordinator"))

    wait_until("the coordinators are replaced", lambda: new_coordinators() == coordinators)
    wait_until("the new Job is admitted", lambda: len(pods(namespace, "register")) == 2)
    wait_until("a new node waits", lambda: any(container_of(pod, GATE) for pod in pods(namespace, "node")))
    # On GPUs, one pod makes room.
    stay = replicas - (folder.name in ("cards", "gpu"))
    assert sum(not container_of(pod, GATE) for pod in pods(namespace, "node")) >= stay


def apply_all() -> None:
    current = Path("deploy/kubernetes")
    for release in RELEASES:
        run(f"mkdir {release} && git -C '{ROOT}' archive {release} {current} | tar -xC {release}")
    for folder in [current / "base", *sorted((current / "overlays").iterdir())]:
        releases = [release for release in RELEASES if (release / folder).exists()]
        for release in releases:
            upgrade(release, release / folder, folder)
        apply(folder, folder.name)
        wait_for_pods(folder, folder.name)
        print(f"applied {folder.name}" + "".join(f", over {release}" for release in releases))


def store_token(cluster: Cluster) -> dict[str, str]:
    """Runs the coordinator's container `join-token` until it has stored another token."""
    before = secret(SECRET)
    (pod,) = pods("obelysk", "coordinator")
    process = start_container(pod, "join-token", "state", f"nsenter --net=/run/netns/{cluster.coordinators[0].name}")
    wait_until("a token is stored", lambda: secret(SECRET) != before)
    stored = secret(SECRET)
    wait_until("the earlier token is dealt with", lambda: stored["id"] in log("join-token"))
    process.terminate()
    assert process.wait(60) == 0
    return stored


def wait_for_upgrade(cluster: Cluster) -> None:
    """A new node pod waits for the upgraded coordinator and for its token."""
    coordinator = cluster.coordinators[0]
    run(f"echo {coordinator.address} obelysk-coordinator >>hosts && cp -r home/models models")
    run(f"mkdir state image && mount --bind -o ro {coordinator.name} state && mount -t tmpfs -o ro image image")
    pod = pods("obelysk", "node")[0]
    gate = start_container(pod, GATE, "image")
    if run(f"{coordinator.program} --version").split()[1] != run("obelysk --version").split()[1]:
        Path(f"{GATE}.etc/token").write_text(obelysk("cluster token create")["token"])
        wait_until("the node refuses the old coordinator", lambda: "upgrade the coordinators" in log(GATE))
        Path(f"{GATE}.etc/token").unlink()
        print("a new node waited for the coordinator's upgrade")
    coordinator.stop()
    coordinator.program = "obelysk"
    cluster.use("obelysk")
    coordinator.start()
    assert gate.poll() is None
    store_token(cluster)
    mount_volumes(pod, GATE)
    assert gate.wait(120) == 0, log(GATE)


def download_and_prove(cluster: Cluster) -> None:
    """A pod of `large-models` joins with the stored token, and proves a model that it does not have."""
    node = start_container(pods("large-models", "node")[0], "node", "empty")
    wait_until("the node joins", connected_nodes)
    cluster.prove(2, compare=False)
    node.terminate()
    assert node.wait(120) == 0
    wait_until("the node has left", lambda: connected_nodes() == 0)


def replace_tokens(cluster: Cluster) -> None:
    """The token survives `kubectl apply`, and is replaced after a revocation and before its end."""
    first = secret(SECRET)
    run("kubectl apply --kustomize deploy/kubernetes/base")
    assert secret(SECRET) == first
    obelysk(f"cluster token revoke {first['id']}")
    assert obelysk(f"cluster token check {store_token(cluster)['token']}")["passed"]
    ending = obelysk("cluster token create --ttl 29d")["id"]
    api("obelysk", f"secrets/{SECRET}", {"data": {"id": base64.b64encode(ending.encode()).decode()}})
    stored = store_token(cluster)
    tokens = {token["id"]: token for token in obelysk("cluster token list")}
    assert tokens[ending]["state"] == "revoked" and tokens[stored["id"]]["unlimited"]
    account = f"--namespace obelysk --as system:serviceaccount:obelysk:{SECRET}"
    run(f"kubectl auth can-i get secret/obelysk-admin {account}", code=1)


def start_provider_pod() -> None:
    (name,) = machines("kubernetes")
    pod = api("obelysk", f"pods/{name}")
    assert "ownerReferences" not in pod["metadata"], "the Deployment would delete this pod"
    assert start_container(pod, GATE, "image").wait(120) == 0
    run("mkdir pod && cp -r models pod")
    start_container(pod, "node", "pod")


def kubernetes(options: Namespace) -> None:
    cluster = Cluster(1, 0, FAST, program="previous" if options.previous else "obelysk")
    start_servers()
    apply_all()
    run("kubectl apply --kustomize deploy/kubernetes/base")
    wait_for_pods(Path("base"), "obelysk")
    wait_for_upgrade(cluster)
    replace_tokens(cluster)
    download_and_prove(cluster)
    run("kubectl --namespace obelysk scale deployment obelysk-node --replicas 0")
    from_zero_and_back(cluster, "kubernetes", start_provider_pod)
