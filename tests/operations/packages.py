"""Tries the container images and the install script of a release, from the folder that deploy/release wrote."""

import json
import os
import re
import shlex
import shutil
import signal
from argparse import Namespace
from pathlib import Path
from urllib.request import Request, urlopen

import checkpoint
from cluster import connected_nodes
from shell import TIMEOUT_S, log, obelysk, run, start, wait_until

API = "http://127.0.0.1:8000/v1"
MIRROR = "http://127.0.0.1:8080"
NOBODY = "setpriv --reuid 65534 --regid 65534 --clear-groups"


class Container:
    """An image that umoci has unpacked. Commands run in a chroot, with the user, folder and variables that it names."""

    def __init__(self, release: Path, name: str) -> None:
        (archive,) = release.glob(f"{name}-[0-9]*-image.tar")
        # The archive has one manifest for OCI tools and another for Docker.
        views = [json.loads(run(f"skopeo inspect --config '{kind}-archive:{archive}'")) for kind in ("oci", "docker")]
        assert views[0] == views[1], views
        self.config = views[0]["config"]
        version = self.config["Labels"]["org.opencontainers.image.version"]
        run(f"mkdir layout && tar -xf '{archive}' -C layout && umoci unpack --image layout:{version} {name} && rm -r layout")
        self.process = json.loads(Path(name, "config.json").read_text())["process"]
        self.root = Path(name, "rootfs")
        assert not run(f"find {self.root} -type b,c"), "a runtime without privileges could not unpack devices"
        # A runtime provides these. The mounts end with the trial's namespace.
        run(f"cd {self.root} && mkdir -p dev && mount -t proc proc proc && mount -t sysfs -o ro sysfs sys")
        run(f"cd {self.root} && mount -t tmpfs -o mode=755 dev dev && cp -a /dev/null /dev/urandom dev")
        run(f"install -m 644 /etc/hosts {self.root}/etc")

    def shell(self, line: str, variables: str = "") -> str:
        user = self.process["user"]
        chroot = f"chroot --userspec {user['uid']}:{user['gid']} {self.root}"
        return f"{chroot} env -i -C {self.process['cwd']} {shlex.join(self.process['env'])} {variables} {line}"

    def command(self, arguments: str, variables: str = "") -> str:
        """Returns the command line that passes these arguments to the image's entry point."""
        return self.shell(f"{shlex.join(self.process['args'])} {arguments}", variables)

    def remove(self) -> None:
        run(f"cd {self.root} && umount proc sys dev")
        shutil.rmtree(self.root.parent)


def complete_and_verify(prompt: str) -> None:
    """Asks the server, and verifies its response outside the image."""
    body = json.dumps({"model": "toy", "prompt": prompt, "max_tokens": 4}).encode()
    with urlopen(Request(f"{API}/completions", body, {"Content-Type": "application/json"}), timeout=TIMEOUT_S) as response:
        answer = response.read()
    url = f"{API}/proofs/{json.loads(answer)['id']}/proof.obk?wait=60"
    Path("p.obk").write_bytes(wait_until("the answer is proved", lambda: urlopen(url, timeout=TIMEOUT_S).read()))
    Path("request.json").write_bytes(body)
    Path("response.json").write_bytes(answer)
    assert obelysk("verify p.obk --model toy --prompt-from request.json --response response.json")["accepted"]


def join_and_serve(container: Container, name: str, address: str) -> None:
    """Has a server in the image answer with the cluster's only node, which is in the image too."""
    token = obelysk("cluster token create")["token"]
    node = start(f"{name}-node", container.command(f"node join --name {name}", f"OBELYSK_TOKEN={token}"))
    wait_until("the node joins", connected_nodes)
    credential = container.root / "tmp/client.toml"
    obelysk(f"cluster client create {name} --out {credential}")
    os.chown(credential, container.process["user"]["uid"], -1)
    server = start(f"{name}-serve", container.command(f"serve --model toy --coordinator {address} --client /tmp/client.toml"))
    wait_until("the server answers", lambda: urlopen(f"{API}/models", timeout=TIMEOUT_S).read())
    # Each image gets another prompt, so that no cache can stand in for its node.
    complete_and_verify(f"w1 w{len(name)}")
    for process in (server, node):
        process.send_signal(signal.Signals[container.config["StopSignal"]])
        assert process.wait(TIMEOUT_S) == 0, log(f"{name}-serve") + log(f"{name}-node")
    wait_until("the node has left", lambda: not connected_nodes())


def check_gpu_libraries(container: Container) -> None:
    """The doctor must find NVRTC even without a driver. It looks for NCCL only with two GPUs, so Python loads that."""
    report = json.loads(run(f"{container.command('node doctor --device cuda:all --json')} || true"))
    assert [check["outcome"] for check in report["checks"] if check["name"] == "nvrtc"] == ["passed"], report
    load = "import ctypes, nvidia.nccl as nccl; ctypes.CDLL(nccl.__path__[0] + '/lib/libnccl.so.2').ncclGetVersion"
    run(container.shell(f'python3 -c "{load}"'))


def images(options: Namespace) -> None:
    start("coordinator", "obelysk coordinator serve --listen 127.0.0.1:7450")
    address = wait_until("it listens", lambda: re.findall(r"^address +(\S+)", log("coordinator"), re.MULTILINE))[0]
    checkpoint.write(Path("source"))
    run("obelysk model register source --name toy && obelysk model push toy")
    for name in ("obelysk", "obelysk-cards", "obelysk-rented"):
        container = Container(options.release, name)
        assert (container.process["user"]["uid"] == 0) == (name == "obelysk-rented"), container.process
        # Kubernetes' manifests need the first two, and downloads of models the last.
        run(container.shell("sh -ec 'obelysk --version; python3 -m pip --version; test -s /etc/ssl/certs/ca-certificates.crt'"))
        if name != "obelysk":
            check_gpu_libraries(container)
        join_and_serve(container, name, address)
        container.remove()
        print(f"{name}: its node proved an answer of its server")


def installer(options: Namespace) -> None:
    """Installs as a user without privileges, whose home folder has a space in its name."""
    (tarball,) = options.release.glob("*.tar.xz")
    for folder in ("good", "damaged"):
        Path("mirror", folder).mkdir(parents=True)
    Path("mirror/good", tarball.name).symlink_to(tarball)
    Path("mirror/damaged", tarball.name).write_bytes(tarball.read_bytes()[:-1])
    start("mirror", "python3 -m http.server --bind 127.0.0.1 --directory mirror 8080")
    wait_until("the mirror answers", lambda: urlopen(MIRROR, timeout=TIMEOUT_S).read())
    # The user cannot enter the trial's folder, and /run belongs to the trial too.
    home = Path("/run/new user")
    run(f"install -d -o 65534 '{home}'")
    as_user = f"{NOBODY} env -i -C '{home}' HOME='{home}' PATH=/usr/bin:/bin"
    install = f"{as_user} sh -s -- <'{options.release}/install.sh' 2>&1"

    assert "could not download" in run(f"{install} --from {MIRROR}/missing", code=1)
    assert "wrong checksum" in run(f"{install} --from {MIRROR}/damaged", code=1)
    assert "cannot write to" in run(f"{install} --from {MIRROR}/good --prefix /run/forbidden", code=1)
    assert not list((home / ".local").iterdir())

    assert f'export PATH="{home}/.local/bin:' in run(f"{install} --from {MIRROR}/good")
    assert (home / ".local/share/man/man1/obelysk.1").is_file()
    # An upgrade must replace the program while it runs.
    start("coordinator", f"{as_user} .local/bin/obelysk coordinator serve --listen 127.0.0.1:7450")
    wait_until("it listens", lambda: "address" in log("coordinator"))
    run(f"{install} --from {MIRROR}/good")
    assert sorted(path.name for path in (home / ".local").iterdir()) == ["bin", "lib", "share"]
    run(f"{as_user} sh -ec 'PATH=$HOME/.local/bin; obelysk demo --out p.obk; obelysk verify p.obk --model pocket'")
