"""Labs whose agents have caches, and stores that hang or are away."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cw_snapshot.coordinator.records.operation_records import operations_by_age, read_recoverable
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import EXCHANGE, Cluster, Program
from tests.support.s3 import servers
from tests.support.s3.proxy import Fault, Proxy, Status

AWS = {**servers.KEYS, "AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "*"}
_RESTORE = """
import json, os, sys
from cw_snapshot.coordinator.operations import cluster_executor, executor, requests, restore
from cw_snapshot.coordinator.cluster.caches import recoverable
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
settings, nodes = load_settings(os.environ, {}), sys.argv[1:]
agents = cluster_executor.ClusterExecutor(JobRecords(settings.state_dir), settings, nodes)
with recoverable.recovery_sources(settings, agents.cluster, "train", nodes) as found:
    request = requests.RestoreRequest(found.snapshots[0].commit.ref, files=FilePolicy.REWIND)
    report = restore.restore(request, agents, found.repository, executor.NoProgress())
print(json.dumps({**report.to_json(), "notes": found.notes}))
"""


def cached_cluster(
    engine: Engine, make_lab: MakeLab, nodes: int = 3, size: str = "1G", program: Program = EXCHANGE
) -> Cluster:
    with patch.dict(os.environ, AWS, CW_SNAPSHOT_CACHE_SIZE=size):
        return Cluster(engine, make_lab(nodes=nodes), program)


def cache_of(cluster: Cluster, node: str) -> Path:
    return cluster.lab.folder / "nodes" / node / "cache"


@contextmanager
def store_away(engine: Engine) -> Iterator[None]:
    """As if it were not mounted."""
    aside = engine.repository.rename(engine.folder / "away")
    try:
        yield
    finally:
        aside.rename(engine.repository)


class SlowStore(Fault):
    """Holds some requests to an S3 server for as long as a test likes."""

    def __init__(self) -> None:
        self._meant, self._released, self._answer = b"", threading.Event(), Fault()
        self._released.set()

    def hold(self, requests: bytes = rb"PUT \S*/packs/") -> None:
        """Uploads of packs, or with b"" everything."""
        self._meant = requests
        self._released.clear()

    def release(self, *, refusing: bool = False) -> None:
        self._answer = Status(403, "AccessDenied") if refusing else Fault()
        self._released.set()

    def before(self, request: bytes) -> bytes | None:
        if not re.match(self._meant, request):
            return None
        self._released.wait()
        return self._answer.before(request)


@contextmanager
def slow_store(cluster: Cluster) -> Iterator[SlowStore]:
    """From now on a `cached_cluster` uses a new repository on an S3 server."""
    engine, store = cluster.engine, SlowStore()
    with (
        patch.dict(os.environ, AWS),
        servers.running(servers.rclone(engine.folder / "s3")) as server,
        closing(Proxy(server.port, str(cluster.lab.plan.host_address.ip))) as proxy,
    ):
        url = f"s3://{servers.BUCKET}/lab?endpoint={proxy.endpoint}"
        engine.environment |= {**AWS, "CW_SNAPSHOT_REPOSITORY": url}
        Repository.init(open_backend(url))
        proxy.inject(*[store] * 10_000)
        try:
            yield store
        finally:
            store.release()


def take_until_recoverable(cluster: Cluster) -> tuple[subprocess.Popen[bytes], str]:
    """A take in the background, and the id of its snapshot."""
    state = cluster.engine.state

    def recoverable() -> set[str]:
        return {found["snapshot"] for found in map(read_recoverable, operations_by_age(state)) if found}

    before = recoverable()
    taking = cluster.engine.start("take", "train", "--max-pause", "60s")
    eventually("recoverable", lambda: bool(recoverable() - before) or taking.poll() is not None)
    (snapshot,) = recoverable() - before
    return taking, snapshot


def restore_newest(engine: Engine, *nodes: str) -> Any:
    """Restore the job `train` as a recovery does, from the caches of these nodes and onto them."""
    command = [sys.executable, "-I", "-c", _RESTORE, *nodes]
    return json.loads(subprocess.check_output(command, env=engine.environment, timeout=200))
