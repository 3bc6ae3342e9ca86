"""Real jobs, taken into a real S3 server and restored from it."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cw_snapshot.errors import ExitCode
from tests.lab.conftest import MakeLab, make_lab  # noqa: F401
from tests.support.engine import COUNTER, Engine, consecutive, shared_memory_files
from tests.support.lab.cluster import EXCHANGE, Cluster, by_step
from tests.support.s3 import servers
from tests.support.s3.proxy import Fault, Proxy, Status, proxy_to
from tests.support.s3.servers import BUCKET, KEYS, Server

pytestmark = [pytest.mark.root]


@pytest.fixture
def proxy(seaweedfs: Server) -> Iterator[Proxy]:
    with proxy_to(seaweedfs.port) as proxy:
        yield proxy


def use(engine: Engine, url: str) -> None:
    """Let the engine keep its snapshots there."""
    engine.environment |= {**KEYS, "CW_SNAPSHOT_REPOSITORY": url}
    engine.ok("repo", "init")


def is_pack(head: bytes) -> bool:
    return head.startswith(b"PUT") and b"/packs/" in head


@pytest.mark.smoke
@pytest.mark.parametrize("awscrt", [False, True])
def test_a_job_comes_back_from_a_bucket(engine: Engine, seaweedfs: Server, place: str, awscrt: bool) -> None:
    engine.environment["BOTO_DISABLE_CRT"] = str(not awscrt).lower()
    use(engine, seaweedfs.url(place, checksum="crc64nvme" if awscrt else "auto"))
    engine.counter()
    report = engine.take("counter")
    engine.wait_lines("counter", 3)
    engine.stop("counter")
    engine.restore("latest:counter")
    engine.wait_lines("counter", 3)
    assert report["snapshot"] in engine.ok("list").out
    engine.ok("verify", report["snapshot"])
    engine.stop("counter")
    assert consecutive(engine.log("counter")) or len(set(engine.log("counter"))) > 6


def test_a_restore_asks_for_each_object_once(engine: Engine, proxy: Proxy, place: str) -> None:
    """Most of these requests follow each other, and the job is down for each round trip."""
    use(engine, f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}")
    opening = "from multiprocessing.shared_memory import SharedMemory as Block"
    blocks = "blocks = [Block(create=True, size=64) for _ in range(30)]"
    filling = "for number, block in enumerate(blocks, 1): block.buf[0] = number"
    engine.job("job", [sys.executable, "-u", "-c", "\n".join([opening, blocks, filling, COUNTER])])
    engine.wait_lines("job", 3)
    engine.take("job")
    files = {path: path.read_bytes() for path in shared_memory_files(engine.root("job"))}
    assert len(files) == 30
    engine.stop("job")
    for path in files:
        path.unlink()

    proxy.requests.clear()
    engine.restore("latest:job")
    engine.wait_lines("job", 3)
    assert files == {path: path.read_bytes() for path in files}
    asked = Counter(re.findall(rf"^(\w+) /{BUCKET}/{place}/(\w+)", "\n".join(proxy.requests), re.MULTILINE))
    assert {kind for verb, kind in asked if verb == "HEAD"} == {"packs"}, asked
    assert asked["GET", "config"] == asked["GET", "manifests"] == asked["GET", "locations"] == 1, asked
    assert asked["GET", "packs"] < len(files) / 2, asked


@pytest.mark.slow
def test_a_server_without_conditions_is_used_with_a_warning(
    engine: Engine, rclone: Server, place: str
) -> None:
    engine.environment |= {**KEYS, "CW_SNAPSHOT_REPOSITORY": rclone.url(place)}
    assert "If-None-Match" in engine.ok("repo", "init").err
    engine.counter()
    assert "If-None-Match" in engine.ok("take", "counter").err
    engine.stop("counter")
    engine.restore("latest:counter")


@pytest.mark.slow
def test_a_store_that_comes_back_costs_only_time(engine: Engine, proxy: Proxy, place: str) -> None:
    use(engine, f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}")
    engine.counter()
    proxy.inject(*[Status(503, "SlowDown")] * 10_000, into=is_pack)
    taking = engine.start("take", "counter", stdout=subprocess.DEVNULL)
    try:
        time.sleep(15)
        assert taking.poll() is None
        engine.wait_lines("counter", 3)
        proxy.inject()
        assert taking.wait(60) == 0
    finally:
        taking.kill()
        taking.wait()
    engine.ok("verify", "latest:counter")
    engine.assert_clean()


@pytest.mark.quick("P11", "s3")
def test_a_store_that_stays_away_loses_the_snapshot_not_the_job(
    engine: Engine, proxy: Proxy, place: str
) -> None:
    use(engine, f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}&patience=3")
    engine.counter()
    proxy.inject(*[Status(503, "SlowDown")] * 10_000, into=is_pack)
    done = engine.run("take", "counter")
    assert done.code == ExitCode.LOST, done.err
    assert "SlowDown" in done.err
    engine.wait_lines("counter", 3)
    proxy.inject()
    assert engine.ok("list", "--json").json["snapshots"] == []
    engine.take("counter")
    engine.assert_clean()


@pytest.mark.slow
@pytest.mark.lab
def test_a_job_on_two_nodes_comes_back_from_a_bucket(
    engine: Engine,
    make_lab: MakeLab,  # noqa: F811
    tmp_path: Path,
) -> None:
    lab = make_lab(nodes=4, nics=1)
    with servers.running(servers.seaweedfs(tmp_path / "weed", str(lab.plan.host_address.ip))) as server:
        use(engine, server.url("two"))
        cluster = Cluster(engine, lab, EXCHANGE)
        cluster.train("n1,n2", run=("--nproc-per-node", "1"))
        snapshot = cluster.take()["snapshot"]
        cluster.wait_steps(3)
        cluster.kill()
        cluster.restore(snapshot, "n3,n4")
        assert set(by_step(cluster.out)) == {0, 1}
        cluster.wait_steps(3)
        assert cluster.finish()


_WITH_BALLAST = """import os, runpy, sys
ballast = []
os.register_at_fork(after_in_parent=lambda: ballast.append(os.urandom(24 << 20)))
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")"""
"""Gives a rank so much memory that only its own pack is large. No page worker would store memory that the
rank shares with its child.
"""


class OnePackFails(Fault):
    """The uploads of the first pack of more than 16 MiB fail so many times. Only one node has that pack."""

    def __init__(self, times: int) -> None:
        self._times = times
        self.uploads = Counter[bytes]()

    def before(self, request: bytes) -> bytes | None:
        if int(re.search(rb"(?i)content-length: (\d+)", request)[1]) < 16 << 20:
            return None
        pack = request.split()[1]
        self.uploads[pack] += 1
        fails = pack == next(iter(self.uploads)) and self.uploads[pack] <= self._times
        return Status(503, "SlowDown").before(request) if fails else None


@pytest.mark.lab
@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{}, {"CACHE_SIZE": "1G"}, {"PAGE_WORKER_SIZE": "16M"}],
    ids=["from-the-worker", "from-the-cache", "from-a-page-worker"],
)
def test_a_node_repeats_its_own_failed_upload(
    engine: Engine,
    make_lab: MakeLab,  # noqa: F811
    seaweedfs: Server,
    place: str,
    monkeypatch: pytest.MonkeyPatch,
    settings: dict[str, str],
) -> None:
    for name, value in settings.items():
        monkeypatch.setenv(f"CW_SNAPSHOT_{name}", value)
    monkeypatch.setenv("no_proxy", "*")
    engine.environment["no_proxy"] = "*"
    cluster = Cluster(engine, make_lab(nodes=2, nics=1), EXCHANGE)
    with closing(Proxy(seaweedfs.port, str(cluster.lab.plan.host_address.ip))) as proxy:
        use(engine, f"s3://{BUCKET}/{place}/lost?endpoint={proxy.endpoint}&patience=0")
        cluster.train("n1,n2", sys.executable, "-uc", _WITH_BALLAST, run=("--nproc-per-node", "1"))
        proxy.inject(*[OnePackFails(1000)] * 1000, into=is_pack)
        lost = engine.run("take", "train")
        assert lost.code == ExitCode.LOST and "has begun this request 3 times" in lost.err, lost.err
        assert engine.ok("list", "--json").json["snapshots"] == []
        cluster.wait_steps(3)

        use(engine, f"s3://{BUCKET}/{place}/kept?endpoint={proxy.endpoint}&patience=0")
        fault = OnePackFails(2)
        proxy.inject(*[fault] * 1000, into=is_pack)
        taken = cluster.take()
        assert taken["retries"] == [] and bool(taken["recoverable_seconds"]) == ("CACHE_SIZE" in settings)
        assert [count for count in fault.uploads.values() if count > 1] == [3]
        cluster.kill()
        cluster.restore(taken["snapshot"], "n2,n1")
        cluster.wait_steps(3)
