"""A real etcd on loopback, for tests without a lab. tests/conftest.py has its fixtures."""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from cw_snapshot.coordinator.config.cluster_file import STORE_SCHEMA, ClusterFile, EtcdConfig
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.store.etcd.store import EtcdStore
from cw_snapshot.lab.certificates import write_certificates
from cw_snapshot.lab.etcd import PREFIX, ROOT, LabEtcd

PORTS = {"port": 13790, "first_peer_port": 13801}
"""Below the jobs' master ports, which begin at 20000. Another worker's job may listen on all addresses."""

_prefixes = count()


@contextmanager
def running_etcd(
    folder: Path, members: int = 1, options: Sequence[str] = (), *, authentication: bool = True
) -> Iterator[LabEtcd]:
    """Run an etcd with a lab's roles. It has certificates for `coordinator`, `n1` and `stranger`."""
    network = "127.{}.{}".format(
        *random.SystemRandom().sample(range(16, 255), 2)
    )  # other workers have others
    addresses = {f"etcd{number}": f"{network}.{number}" for number in range(1, members + 1)}
    certificates = folder / "certificates"
    write_certificates("test", {"n1": "127.0.0.1"}, certificates, addresses, (ROOT, "stranger"))
    if members == 1:  # it need not wait for anybody before it elects itself
        options = ["--heartbeat-interval=20", "--election-timeout=200", *options]
    server = LabEtcd(folder / "etcd", certificates, addresses, **PORTS, options=options)
    try:
        server.create(authentication=authentication)
        yield server
    finally:
        server.kill()
        for member in addresses:  # each has reserved 128 MB
            shutil.rmtree(server.folder / member, ignore_errors=True)


@dataclass(frozen=True)
class EmptyEtcd:
    """A prefix of an etcd that no other test uses, and a cluster file with one node that names it."""

    server: LabEtcd
    cluster_file: Path

    @classmethod
    def on(cls, server: LabEtcd, folder: Path) -> EmptyEtcd:
        number = next(_prefixes)
        files = {"authority": "ca.pem", "certificate": "coordinator.pem", "key": "coordinator.key"}
        etcd = {key: str(server.certificates / name) for key, name in files.items()}
        store = etcd | {"endpoints": [*server.endpoints.values()], "prefix": f"{PREFIX}/test{number}"}
        path = folder / f"etcd-cluster-{number}.json"
        top = {"schema": STORE_SCHEMA, **etcd, "nodes": {"n1": "127.0.0.1:1"}, "store": {"etcd": store}}
        path.write_text(json.dumps(top))
        return cls(server, path)

    @property
    def section(self) -> dict[str, object]:
        """The `store` of its cluster file, for another one."""
        return json.loads(self.cluster_file.read_text())["store"]

    @property
    def config(self) -> EtcdConfig:
        return ClusterFile.read(self.cluster_file).store

    def store(self) -> EtcdStore:
        """Return a new client with its own connections and lease, as another process would have."""
        return EtcdStore(self.config)

    def settings(self, state_dir: Path) -> Settings:
        return Settings(state_dir=state_dir, cluster=self.cluster_file)
