"""What 2,048 nodes and 200 jobs ask of etcd, also after 100 restores: requests, values, and its database.

Real are etcd with its default limits, the records, the operations and `policy run`. Simulated are the agents,
which say that all is well, and the work of a take or restore. etcd counts; nothing is timed.
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import ssl
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, suppress
from dataclasses import dataclass, replace
from http.client import HTTPSConnection
from io import StringIO
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.report import Row, at_most
from cw_snapshot.cli.main import main
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.coordinator.records.store.etcd.health import DEFAULT_QUOTA
from cw_snapshot.coordinator.records.store.etcd.keys import EtcdKeys
from cw_snapshot.lab.etcd import LabEtcd
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.etcd import EmptyEtcd, running_etcd

_NICS = 8
_MAX_REQUEST = 1536 << 10
"""etcd's default for --max-request-bytes."""
_COMPACTION_SECONDS = 300
"""How often etcd compacts in the mode `revision`."""
_TAKE_EVERY = 25 * 60
_POLICY = """\
version: 1
policies:
  - name: all
    selector: {job_id: "*"}
    schedule: {every: 25m}
    retention: {keep_last: 3}
    on_node_loss: recover
    migrate: {on: [drain, gpu, nic]}
"""
_COUNTERS = {
    "grpc_server_started_total": "requests",
    "etcd_debugging_mvcc_current_revision": "writes",
    "etcd_network_client_grpc_sent_bytes_total": "sent",
    "etcd_network_client_grpc_received_bytes_total": "received",
    "etcd_mvcc_db_total_size_in_bytes": "database",
}


@dataclass(frozen=True)
class _Bench:
    server: LabEtcd
    settings: Settings
    nodes: list[str]
    restores: int

    def counters(self) -> Counter[str]:
        files = self.server.certificates
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(files / "ca.pem")
        context.load_cert_chain(files / "root.pem", files / "root.key")
        with closing(HTTPSConnection(self.server.endpoints["etcd1"], context=context)) as member:
            member.request("GET", "/metrics")
            text = member.getresponse().read().decode()
        found = Counter[str]()
        for name, value in re.findall(r"(?m)^(\w+)(?:\{.*\})? (\S+)$", text):
            if name in _COUNTERS:
                found[_COUNTERS[name]] += int(float(value))
        return found

    @contextmanager
    def counting(self) -> Iterator[Counter[str]]:
        """Yield by how much the block has raised etcd's counters; complete when it has ended."""
        before, raised = self.counters(), Counter[str]()
        yield raised
        raised.update(self.counters() - before)

    def job(self, name: str, nodes: list[str], former: Mapping[str, str]) -> ClusterJob:
        command = [
            "torchrun",
            "--nproc-per-node",
            "8",
            "train.py",
            *(f"--option-{n}=value" for n in range(50)),
        ]
        return ClusterJob(
            name, 0, nodes, command, now_text(), first_nodes=nodes, former_addresses=dict(former)
        )


def _restore_often(bench: _Bench, name: str, addresses: Iterator[list[str]]) -> list[Row]:
    """Restore a job on all nodes again and again, each time at the next addresses."""
    jobs, job, now = ClusterJobStore.of(bench.settings), bench.job(name, bench.nodes, {}), next(addresses)
    with bench.counting() as raised:
        for incarnation in range(1, bench.restores + 1):
            moved = dict(zip(now, now := next(addresses), strict=True))
            in_use = set(now)
            former = {old: moved[to] for old, to in job.former_addresses.items()} | moved
            former = {old: to for old, to in former.items() if old not in in_use}
            job = replace(job, incarnation=incarnation, former_addresses=former)
            with operation(bench.settings, "restore", name, {}, nodes=job.nodes), jobs.lock(name):
                jobs.save(job)
                jobs.confirm(name)
    elsewhere = replace(bench.settings, state_dir=bench.settings.state_dir.with_name("elsewhere"))
    if ClusterJobStore.of(elsewhere).find(name) != job:
        raise RuntimeError("another machine reads another record")
    with jobs.lock(name):
        jobs.mark_stopped(job)
    notes = f"{len(job.former_addresses):,} former addresses"
    return [
        Row(
            f"{name}: former addresses as JSON",
            len(json.dumps(job.former_addresses)) / 2**20,
            "MiB",
            notes=notes,
        ),
        Row(f"{name}: requests for a restore", raised["requests"] / bench.restores, ""),
        Row(f"{name}: written by all restores", raised["received"] / 2**20, "MiB"),
    ]


def _addresses(count: int, pool: int) -> Iterator[list[str]]:
    """Yield `count` addresses at a time, drawn from a network of `pool`."""
    draw = random.Random(0)  # noqa: S311
    while True:
        yield [str(IPv4Address((10 << 24) + number)) for number in draw.sample(range(pool), count)]


def _start_jobs(bench: _Bench, count: int) -> None:
    """Fill the nodes with jobs that have each replaced a node in each of their restores."""
    jobs, addresses = ClusterJobStore.of(bench.settings), _addresses(bench.restores * _NICS, 1 << 16)
    for number in range(count):
        former = dict(zip(next(addresses), next(addresses), strict=True))
        with jobs.lock(name := f"job-{number}"):
            jobs.save(bench.job(name, bench.nodes[number::count], former))


def _take(bench: _Bench, seconds: float) -> Counter[str]:
    jobs = ClusterJobStore.of(bench.settings)
    with (
        bench.counting() as raised,
        operation(bench.settings, "take", "job-0", {}, nodes=bench.nodes[:10]),
        jobs.lock("job-0"),
    ):
        time.sleep(seconds)
    return raised


def _run_policy(bench: _Bench, count: int, seconds: float) -> Counter[str]:
    """Count what `policy run` asks in `seconds`, once it watches all jobs."""
    folder, watched, counted, log = bench.settings.state_dir.parent, set[str](), Counter[str](), StringIO()
    (folder / "policy.yaml").write_text(_POLICY)
    Repository.init(open_backend(folder / "repository", create=True))

    def liveness(_: HealthChecker, job: ClusterJob) -> Liveness:
        watched.add(job.id)
        return Liveness(whole=True)

    def count_and_end() -> None:
        try:
            deadline = time.monotonic() + 120
            while len(watched) < count and time.monotonic() < deadline:
                time.sleep(0.1)
            time.sleep(seconds / 3)  # until it has saved its first state of each job
            with bench.counting() as raised:
                time.sleep(seconds)
            counted.update(raised)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    words = ["policy", "run", "--state-dir", bench.settings.state_dir, "--cluster", bench.settings.cluster]
    with (
        patch.multiple(HealthChecker, liveness=liveness, is_watched=lambda *_: True),
        patch.object(HealthChecker, "_read_sensors", lambda *_, **__: {}),
        patch("cw_snapshot.coordinator.cluster.jobs.may_run", lambda *_: True),
        patch.dict(os.environ, CW_SNAPSHOT_REPOSITORY=str(folder / "repository")),
        redirect_stderr(log),
        suppress(SystemExit),
    ):
        threading.Thread(target=count_and_end, daemon=True).start()
        main([*map(str, words), str(folder / "policy.yaml")])
    if len(watched) < count or not counted or re.search("held up|can't", log.getvalue()):
        raise RuntimeError(
            f"the runner has watched {len(watched)} of {count} jobs:\n{log.getvalue()[-2000:]}"
        )
    return counted


def measure(quick: bool) -> list[Row]:
    nodes, jobs, restores, seconds = (204, 20, 10, 3.0) if quick else (2048, 200, 100, 30.0)
    sizes, write = [0], EtcdKeys.write

    def noting_size(keys: EtcdKeys, key: str, value: bytes, *more: Any) -> Any:
        sizes.append(len(value))
        return write(keys, key, value, *more)

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cw-bench-")))
        # Without compaction, so that the database shows all that was written.
        server = stack.enter_context(running_etcd(folder, options=["--auto-compaction-retention=0"]))
        stack.enter_context(patch.object(EtcdKeys, "write", noting_size))
        etcd, names = EmptyEtcd.on(server, folder), [f"gpu{number:04}" for number in range(nodes)]
        listed = {"nodes": {name: f"127.0.0.1:{port}" for port, name in enumerate(names, 1)}}
        etcd.cluster_file.write_text(json.dumps(json.loads(etcd.cluster_file.read_text()) | listed))
        bench = _Bench(server, etcd.settings(folder / "state"), names, restores)

        rows = _restore_often(bench, "on-hosts", _addresses(nodes * _NICS, 2 * nodes * _NICS))
        rows += _restore_often(bench, "in-pods", _addresses(nodes, 1 << 20))
        _start_jobs(bench, jobs)
        take, polling = _take(bench, seconds / 3), _run_policy(bench, jobs, seconds)
        database = bench.counters()["database"]
    between = (polling["received"] / seconds + take["received"] * jobs / _TAKE_EVERY) * _COMPACTION_SECONDS
    return [
        *rows,
        Row(
            f"requests for a take of {seconds / 3:g} s",
            take["requests"],
            "",
            notes=f"{take['writes']} writes",
        ),
        Row(f"the leader's requests for {jobs} jobs", polling["requests"] / seconds, "1/s"),
        Row("of these, writes", polling["writes"] / seconds, "1/s"),
        Row("the leader's reads", polling["sent"] / seconds / 2**20, "MiB/s"),
        Row("sent to etcd between two compactions, with takes", between / 2**20, "MiB", notes="calculated"),
        at_most("largest value", max(sizes) / 2**10, unit="KiB", most=_MAX_REQUEST / 2**10),
        at_most("database, never compacted", database / 2**20, unit="MiB", most=DEFAULT_QUOTA / 2**20),
    ]
