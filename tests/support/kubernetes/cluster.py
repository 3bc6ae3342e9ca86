"""A real Kubernetes on this machine: a control plane with CoreDNS, and nodes with a kubelet and containerd.

It lives in namespaces and cgroups of its own (control.sh, node.sh), and ends with its first process.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import yaml

from cw_snapshot.lab import certificates

T = TypeVar("T")

CHECKOUT = Path(__file__).parents[3]
PROGRAMS = Path(sys.prefix) / "kubernetes/bin"
NODES = ("n1", "n2", "n3")
PAUSE = "localhost/pause:test"
API_ADDRESS = "10.93.0.1"
_CGROUPS = Path("/sys/fs/cgroup")
_DAEMONS = "daemons"
"""A node's own processes are in this child of its cgroup: in version 2, a parent of groups can have none."""
_CONTAINERD = """
version = 3
disabled_plugins = ["io.containerd.nri.v1.nri"]
[plugins."io.containerd.cri.v1.images"]
pinned_images = {{sandbox = "{pause}"}}
[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true  # root may lack CAP_SYS_RESOURCE
cni = {{bin_dirs = ["/usr/lib/cni"], conf_dir = "{folder}/cni"}}
"""
_DNS_ADDRESS = "10.93.0.10"
# As kubeadm's, but it forwards nothing: a name outside the cluster does not exist.
_COREFILE = f"""
cluster.local:53 in-addr.arpa:53 {{
    bind {_DNS_ADDRESS}
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig kubeconfig test
        ttl 30
    }}
    cache 30
}}
.:53 {{
    bind {_DNS_ADDRESS}
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
"""
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "protectKernelDefaults": True,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "resolvConf": "",
    "clusterDNS": [_DNS_ADDRESS],
    "clusterDomain": "cluster.local",
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
}


def until(what: str, found: Callable[[], T | None], seconds: float = 240) -> T:
    end = time.monotonic() + seconds
    while not (value := found()):
        assert time.monotonic() < end, f"waited in vain until {what}"
        time.sleep(1)
    return value


class Kubernetes:
    """The administrator's view of the cluster in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        path = f"{PROGRAMS}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.environment = {"PATH": path, "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}

    @property
    def enter(self) -> list[str]:
        """The words that run a command in the network of the control plane."""
        return ["nsenter", "--net", "--target", (self.folder / "pid").read_text()]

    def run(self, *words: object, given: str = "") -> subprocess.CompletedProcess[str]:
        command = [*self.enter, "kubectl", *map(str, words)]
        return subprocess.run(
            command, input=given, env=self.environment, capture_output=True, text=True, check=False
        )

    def kubectl(self, *words: object, given: str = "") -> str:
        done = self.run(*words, given=given)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def apply(self, *objects: Any) -> None:
        self.kubectl("apply", "-f", "-", given=yaml.safe_dump_all(objects))

    def pods(self, namespace: str) -> list[Any]:
        return list(json.loads(self.kubectl("get", "pods", "-n", namespace, "-o", "json"))["items"])

    def _on_switch(self, command: str) -> bytes:
        """Run a command in the network that has a port named after each node."""
        return subprocess.check_output([*self.enter, *command.split()], env=self.environment)

    def link(self, node: str, state: str) -> None:
        """Set a node's only link `up` or `down`."""
        self._on_switch(f"ip link set {node} {state}")

    def sent_by(self, node: str) -> int:
        """How many bytes a node has sent."""
        return int(json.loads(self._on_switch(f"ip -j -s link show {node}"))[0]["stats64"]["rx"]["bytes"])

    @contextmanager
    def slow_link_to(self, node: str, rate: str) -> Iterator[None]:
        self._on_switch(f"tc qdisc add dev {node} root tbf rate {rate} burst 128k latency 100ms")
        try:
            yield
        finally:
            self._on_switch(f"tc qdisc delete dev {node} root")

    @contextmanager
    def powered_off(self, node: str) -> Iterator[None]:
        """Cut a node's link and kill all its processes. Afterwards it boots again, with its files."""
        self.link(node, "down")
        self._signal_daemon(node, b"node.sh", signal.SIGKILL)  # pid 1 of the node's namespace
        try:
            yield
        finally:
            (self.folder / node / "power-on").touch()

    @contextmanager
    def kubelet_stopped(self, node: str) -> Iterator[None]:
        self._signal_daemon(node, b"kubelet.json", signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal_daemon(node, b"kubelet.json", signal.SIGCONT)

    def _signal_daemon(self, node: str, word: bytes, number: int) -> None:
        for pid in self._daemons(node, word):
            with suppress(OSError):
                os.kill(pid, number)

    def _daemons(self, node: str, word: bytes) -> Iterator[int]:
        """Yield those of a node's own processes that have `word` in their command line."""
        cgroup = Path((self.folder / node / "cgroups").read_text().split()[0])
        for pid in (cgroup / _DAEMONS / "cgroup.procs").read_text().split():
            with suppress(OSError):
                if word in Path(f"/proc/{pid}/cmdline").read_bytes():
                    yield int(pid)

    def load_image(self, archive: Path) -> None:
        """Give each node an image that only some tests need."""
        for node in NODES:
            enter = ["nsenter", "--mount", f"--target={next(self._daemons(node, b'containerd.toml'))}"]
            with archive.open("rb") as content:
                words = [*enter, "ctr", "--namespace=k8s.io", "images", "import", "-"]
                subprocess.run(words, stdin=content, env=self.environment, check=True)

    def mark_silent(self, node: str) -> None:
        """The node controller would say so too, but it is told to be patient with this slow machine."""
        silent = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}})
        self.kubectl("patch", "node", node, "--subresource=status", "-p", silent)
        self.mark_unready("cw-snapshot", node)

    def mark_unready(self, namespace: str, node: str) -> None:
        """Do to a namespace's pods what the node controller does on a silent node."""
        unready = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "False"}]}})
        for pod in self.pods(namespace):
            if pod["spec"].get("nodeName") == node:
                name = pod["metadata"]["name"]
                self.run("patch", "pod", name, "-n", namespace, "--subresource=status", "-p", unready)

    def offer_gpus(self) -> None:
        """Give each node 8 GPUs, which are only a number for the scheduler."""
        gpus = json.dumps({"status": {"capacity": {"nvidia.com/gpu": "8"}}})
        self.kubectl("patch", "node", *NODES, "--subresource=status", "--type=merge", "-p", gpus)

    @contextmanager
    def api_server_away(self) -> Iterator[None]:
        (control,) = _children(int((self.folder / "pid").read_text()))
        (server,) = (
            p for p in _children(control) if Path(f"/proc/{p}/comm").read_text() == "kube-apiserver\n"
        )
        os.kill(server, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(server, signal.SIGCONT)

    def pids(self, pod: Any, container: str) -> list[int]:
        """A container's processes, by this machine's numbers."""
        status = next(one for one in pod["status"]["containerStatuses"] if one["name"] == container)
        top = Path((self.folder / pod["spec"]["nodeName"] / "cgroups").read_text().split()[0])
        cgroup = next(top.rglob(status["containerID"].removeprefix("containerd://")))
        return [int(pid) for pid in (cgroup / "cgroup.procs").read_text().split()]


def _children(pid: int) -> list[int]:
    return [int(child) for child in subprocess.check_output(["pgrep", "--parent", str(pid)]).split()]


def _parent_cgroups() -> list[Path]:
    """Return the cgroup of each hierarchy in which the nodes get theirs."""
    if (_CGROUPS / "cgroup.controllers").exists():
        # Version 2: our own group has processes, so only the root can pass on what the kubelet needs.
        (_CGROUPS / "cgroup.subtree_control").write_text("+cpu +cpuset +memory +pids")
        return [_CGROUPS]
    parents = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        hierarchy = _CGROUPS / (controllers.removeprefix("name=") or "unified")
        if hierarchy.exists():  # the kernel also lists version 2 where it is not mounted
            parents.append(hierarchy / path.lstrip("/"))
    return parents


def _make_cgroup(path: Path) -> None:
    path.mkdir()
    for name in ("cpuset.cpus", "cpuset.mems"):
        # Version 1 admits no process while these are empty. In version 2, the root has no such file.
        if (path / name).exists() and (path.parent / name).exists():
            (path / name).write_text((path.parent / name).read_text())


def _removed(cgroups: list[Path]) -> bool:
    for top in cgroups:
        for folder, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):  # its processes are still exiting
                Path(folder).rmdir()
    return not any(top.exists() for top in cgroups)


def _configure(folder: Path) -> None:
    certificates.write_certificates("kubernetes", {"api": API_ADDRESS}, folder / "pki")
    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    server = {"server": f"https://{API_ADDRESS}", "certificate-authority": "pki/ca.pem"}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    (folder / "Corefile").write_text(_COREFILE)
    for number, name in enumerate(NODES, 1):
        node = folder / name
        (node / "cni").mkdir(parents=True)
        ipam = {"type": "host-local", "subnet": f"10.92.{number}.0/24"}
        bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": ipam}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        (node / "cni/pods.conflist").write_text(json.dumps(network))
        (node / "containerd.toml").write_text(_CONTAINERD.format(pause=PAUSE, folder=node))
        (node / "kept").write_text(f"{CHECKOUT}\n{sys.base_prefix}\n")
        (node / "kubelet.json").write_text(json.dumps(_KUBELET))


@contextmanager
def running(folder: Path, admission_policies: bool = False) -> Iterator[Kubernetes]:
    """Start a cluster whose nodes have the archives in `folder`/images. Its logs stay in `folder`."""
    assert (PROGRAMS / "containerd").exists(), "run scripts/kubernetes, which installs Kubernetes"
    _configure(folder)
    cluster, cgroups = Kubernetes(folder), []
    for node in NODES:
        own = [parent / f"cws-{folder.name}-{os.getpid()}-{node}" for parent in _parent_cgroups()]
        for path in own:
            _make_cgroup(path)
            _make_cgroup(path / _DAEMONS)
        (folder / node / "cgroups").write_text("".join(f"{path}\n" for path in own))
        cgroups += own
    apart = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    command = [*apart, "bash", str(Path(__file__).with_name("control.sh")), str(len(NODES))]
    if admission_policies:  # off by default before Kubernetes 1.36
        command += [
            "--feature-gates=MutatingAdmissionPolicy=true",
            "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
        ]
    with (folder / "cluster.log").open("w") as log:
        first = subprocess.Popen(
            command, cwd=folder, env=cluster.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        (folder / "pid").write_text(str(first.pid))
        until(f"the kubelets start ({log.name})", (folder / NODES[-1] / "kubelet.log").exists)
        until("the nodes are ready", lambda: cluster.kubectl("get", "nodes").count(" Ready") == len(NODES))
        yield cluster
    finally:
        first.kill()
        first.wait()
        until("the cluster has ended", lambda: _removed(cgroups))
