"""A real API server with its etcd on loopback, without controllers or nodes."""

from __future__ import annotations

import json
import secrets
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from cw_snapshot.coordinator.config.cluster_file import STORE_SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.lab import certificates
from tests.support.kubernetes import chart
from tests.support.kubernetes.cluster import PROGRAMS, until

_USERS = {"admin": "admin,1,system:masters", "agent": "system:serviceaccount:cw-snapshot:agent,2"}
_LIMIT = timedelta(seconds=60)


@cache
def _store_manifests() -> str:
    return chart.manifests("store.yaml")


class ApiServer:
    """`admin` may do everything, and `agent` what the shipped roles allow the agents' pods."""

    def __init__(self, folder: Path, port: int, process: subprocess.Popen[bytes], etcd: str) -> None:
        self.folder, self.port, self._process = folder, port, process
        self.etcd = etcd
        self.admin, self.agent = (
            KubernetesApi("127.0.0.1", port, folder / "ca.pem", folder / user, _LIMIT) for user in _USERS
        )

    def ask(self, method: str, path: str, body: object = None) -> Any:
        status, answer = self.admin.call(method, path, body, _LIMIT)
        assert status < 300, str(answer)  # pytest would shorten a dict
        return answer

    def apply(self, manifests: str) -> None:
        for one in filter(None, yaml.safe_load_all(manifests)):
            path = f"/apis/{one['apiVersion']}" if "/" in one["apiVersion"] else "/api/v1"
            if namespace := one["metadata"].get("namespace"):
                path += f"/namespaces/{namespace}"
            plural = f"{one['kind'].lower()}s".replace("policys", "policies")
            self.ask("POST", f"{path}/{plural}", one)

    def new_store(self) -> dict[str, Any]:
        """Apply the shipped store.yaml under a new name; returns the `store` of a cluster file."""
        name = f"store-{secrets.token_hex(4)}"
        self.apply(_store_manifests().replace("cw-snapshot-store", name))
        path = f"/api/v1/namespaces/{name}/configmaps"
        until("the role applies", lambda: self.agent.call("GET", path, None, _LIMIT)[0] == 200)
        files = {"authority": str(self.agent.authority), "token_file": str(self.agent.token_file)}
        return {"kubernetes": {"namespace": name, "server": f"https://127.0.0.1:{self.port}", **files}}

    def settings(self, folder: Path, store: dict[str, Any] | None = None) -> Settings:
        """The settings of a machine without nodes, by default with a new store."""
        (folder / "state").mkdir(0o700, parents=True)
        identity = dict.fromkeys(("authority", "certificate", "key"), str(self.folder / "ca.pem"))
        document = {"schema": STORE_SCHEMA, **identity, "nodes": {}, "store": store or self.new_store()}
        (folder / "cluster.json").write_text(json.dumps(document))
        return Settings(folder / "state", cluster=folder / "cluster.json")

    def is_ready(self) -> bool:
        assert self._process.poll() is None, (self.folder / "kube-apiserver.log").read_text()[-2000:]
        with suppress(KubernetesApiError):
            return self.admin.get("/apis/rbac.authorization.k8s.io/v1/clusterroles/admin", bool) is True
        return False

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)
        until("the API server is back", self.is_ready)

    @contextmanager
    def away(self) -> Iterator[None]:
        self.pause()
        try:
            yield
        finally:
            self.resume()


@contextmanager
def api_server(folder: Path, server_options: str = "") -> Iterator[ApiServer]:
    assert PROGRAMS.exists(), "run scripts/kubernetes, which installs Kubernetes"
    certificates.write_certificates("kubernetes", {"api": "127.0.0.1"}, folder)
    with (folder / "tokens.csv").open("w") as tokens:
        for name, user in _USERS.items():
            (folder / name).write_text(token := secrets.token_hex())
            print(f"{token},{user}", file=tokens)
    with ExitStack() as free:
        port, *others = (
            free.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)
        )
    clients, peers = (f"http://127.0.0.1:{one}" for one in others)
    with ExitStack() as stack:

        def start(program: str, options: str) -> subprocess.Popen[bytes]:
            log = stack.enter_context((folder / f"{program}.log").open("w"))
            words = ["setpriv", "--pdeathsig=KILL", PROGRAMS / program, *options.split()]
            process = stack.enter_context(subprocess.Popen(words, cwd=folder, stdout=log, stderr=log))
            stack.callback(process.kill)
            return process

        start(
            "etcd",
            f"""--data-dir etcd --unsafe-no-fsync --listen-peer-urls {peers}
            --listen-client-urls {clients} --advertise-client-urls {clients}""",
        )
        process = start(
            "kube-apiserver",
            f"""--etcd-servers {clients} --bind-address 127.0.0.1 --advertise-address 127.0.0.1
            --secure-port {port} --endpoint-reconciler-type none --service-cluster-ip-range 10.93.0.0/24
            --tls-cert-file api.pem --tls-private-key-file api.key --service-account-key-file api.pem
            --service-account-signing-key-file api.key --service-account-issuer https://kubernetes.default.svc
            --token-auth-file tokens.csv --authorization-mode RBAC --allow-privileged {server_options}""",
        )
        server = ApiServer(folder, port, process, clients)
        until("the API server is ready", server.is_ready)
        server.apply(chart.manifests("namespace.yaml", "rbac.yaml", protect=False))
        yield server
