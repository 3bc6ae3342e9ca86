"""Limits that shadows must never reach: pages are stored in the pause until the rest fits.

The limits are real. That the kernel would kill the whole group, and that shadows can't leave the group of
pids, is pretended here; tests/emulated has both on cgroup v2.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases.take_errors import PauseTooLongError, ShadowsDoNotFitError
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup, PidsGroup
from cw_snapshot.snapshot.kernel.resumer import TreeResumer
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowKeeper
from cw_snapshot.snapshot.preflight.job.shadow_budget import GROWN
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.engine import Engine, alive, eventually, shadows_of
from tests.support.groups import control_group, inside, limit_memory, memory_used, oom_kills, with_oom_group
from tests.support.root.gpu_memory import GPU_MIB, anonymous_mib, gpu_job  # noqa: F401
from tests.support.take_here import after

pytestmark = pytest.mark.root

MIB = 1 << 20

# Rewrites and checks 160 MiB as fast as it can, a line for each round. It shares 16 more with a child.
WRITER = """
import itertools, mmap, os, time
inherited = os.urandom(1 << 20) * 16
if not os.fork(): time.sleep(999)
area = mmap.mmap(-1, 160 << 20, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
pages = len(area) // 4096
for n in itertools.count():
    assert area[::4096] == bytes([n % 256]) * pages
    area[::4096] = bytes([(n + 1) % 256]) * pages
    print(n, flush=True); time.sleep(0.1)
"""
GROWS = """
import os, time
print(flush=True)
while not os.path.exists("grow"): time.sleep(0.02)
kept = b"x" * (120 << 20)
print(flush=True); time.sleep(999)
"""
# A take that sends itself a signal when it reads its first pages.
STRUCK = """
import os, sys
from cw_snapshot.cli import main
from cw_snapshot.snapshot.kernel import cgroups, vm_io
from tests.support.groups import with_oom_group
cgroups.memory_groups, number = with_oom_group, int(sys.argv.pop(1))
vm_io.ProcessMemory.read_into = lambda *_: os.kill(os.getpid(), number)
main.run()
"""


@pytest.fixture
def group(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(cgroups, "memory_groups", with_oom_group)
    with control_group("memory") as made:
        yield made


def start_writer(engine: Engine, group: Path, spare_mib: int) -> int:
    engine.job("job", inside(group, [sys.executable, "-c", WRITER]))
    engine.wait_lines("job", 2)
    limit_memory(group, limit := memory_used(group) + spare_mib * MIB)
    return limit


def take_job(engine: Engine, seconds: float = 60, workers_from: int = 0, **options: bool) -> TakeReport:
    pause = timedelta(seconds=seconds)
    settings = Settings(
        engine.state, str(engine.repository), max_pause=pause, threads=1, page_worker_size=workers_from
    )
    request = TakeRequest("job", **options)
    return take(
        request, LocalExecutor(engine.store, settings), Repository.open(engine.repository), NoProgress()
    )


def held_at_go(monkeypatch: pytest.MonkeyPatch) -> list[int | None]:
    """Gets what the shadows hold whenever the job is about to resume."""
    held, go = [], TreeTake.go
    monkeypatch.setattr(TreeTake, "go", lambda node: (held.append(node.held_bytes()), go(node)))
    return held


@pytest.mark.slow
def test_a_shadow_frees_what_a_page_worker_has_read(
    engine: Engine, group: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_writer(engine, group, 130)
    freed, free = [], ShadowKeeper.free
    monkeypatch.setattr(ShadowKeeper, "free", lambda *a: (freed.append(a[3] - a[2]), free(*a)))
    read_here, read = [], ProcessMemory.read_into
    monkeypatch.setattr(ProcessMemory, "read_into", lambda *a: (read_here.append(len(a[2])), read(*a)))
    take_job(engine, workers_from=100 * MIB)
    assert sum(freed) > 150 * MIB > sum(read_here) and oom_kills(group) == 0
    engine.stop("job")
    engine.restore("latest:job")
    assert engine.wait_lines("job", 2)[-1].isdigit()


@pytest.mark.slow
def test_a_job_that_rewrites_all_at_once_gets_its_snapshot(
    engine: Engine, group: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = start_writer(engine, group, 130)
    rewritten, read, go, sizes = threading.Event(), ProcessMemory.read_into, TreeResumer.resume, []

    def the_last_quarter_waits(memory: ProcessMemory, address: int, buffer: memoryview) -> None:
        sizes.append(len(buffer))
        if sum(sizes) > 136 * MIB:
            assert rewritten.wait(60), "the job waits for more pages than it has to"
        read(memory, address, buffer)

    def go_and_rewrite(*arguments: object) -> None:
        go(*arguments)
        try:
            engine.wait_lines("job", 2)
        finally:
            rewritten.set()

    with monkeypatch.context() as patch:
        patch.setattr(ProcessMemory, "read_into", the_last_quarter_waits)
        patch.setattr(TreeResumer, "resume", go_and_rewrite)
        report = take_job(engine)
    (finding,) = (one for one in report.findings if one.code == "oom-group")
    assert "the pause is longer" in finding.what
    assert report.local and report.local.predicted
    assert 70 * MIB < report.local.predicted.facts.read_in_pause_bytes < 110 * MIB
    assert oom_kills(group) == 0

    limit_memory(group, limit + (int(finding.fix.split()[-2]) + 4) * MIB)
    monkeypatch.setattr(TreeTake, "page_streams", None)
    assert "oom-group" not in {one.code for one in take_job(engine).findings}
    engine.stop("job")
    engine.restore(report.snapshot)
    engine.wait_lines("job", 3)
    engine.assert_clean()


@pytest.mark.slow
def test_max_pause_is_honoured(engine: Engine, group: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start_writer(engine, group, 40)
    with pytest.raises(PauseTooLongError) as refused:
        take_job(engine, 1)
    assert "raise that limit by at least" in refused.value.evidence[0]

    resumed, shadows, go, stop = threading.Event(), [], TreeResumer.resume, TreeTake.page_streams

    def time_is_up(node: TreeTake) -> object:
        monkeypatch.setattr(ProcessMemory, "read_into", lambda *_: resumed.wait())
        monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 3600)
        return stop(node)

    def note_shadows(*arguments: object) -> None:
        shadows.extend(filter(alive, shadows_of(engine, "job")))
        go(*arguments)
        resumed.set()

    monkeypatch.setattr(TreeTake, "page_streams", time_is_up)
    monkeypatch.setattr(TreeResumer, "resume", note_shadows)
    with pytest.raises(ShadowsDoNotFitError) as aborted:
        take_job(engine)
    assert "raise that limit by at least" in str(aborted.value)
    assert (aborted.value.exit_code, shadows, engine.snapshots()) == (4, [], [])
    engine.wait_lines("job", 2)
    engine.assert_clean()


@pytest.mark.slow
@pytest.mark.parametrize("blow", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_the_guard_ends_the_long_pause_of_a_dead_or_hung_take(blow: int, engine: Engine, group: Path) -> None:
    start_writer(engine, group, 40)
    command = [sys.executable, "-c", STRUCK, str(int(blow)), "take", "job", "--max-pause", "15s"]
    struck = engine.other_process(command, env=engine.environment, cwd=Path(__file__).parents[2])
    assert os.waitid(os.P_PID, struck.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT).si_status == blow
    engine.wait_lines("job", 2)
    assert not list(filter(alive, shadows_of(engine, "job")))
    assert oom_kills(group) == 0
    struck.kill()
    struck.wait()


@pytest.mark.slow
def test_a_job_that_grows_after_preflight(
    engine: Engine, group: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.job("job", inside(group, [sys.executable, "-c", GROWS]), cwd=engine.folder)
    eventually("it runs", lambda: engine.log("job"))
    limit_memory(group, memory_used(group) + 160 * MIB)

    def grow() -> None:
        (engine.folder / "grow").touch()
        eventually("it has grown", lambda: len(engine.log("job")) == 2)

    after(monkeypatch, "open", grow)
    held = held_at_go(monkeypatch)
    assert any("longer than predicted" in finding.what for finding in take_job(engine).findings)
    assert (held[0] or 0) < 40 * MIB


@pytest.mark.slow
def test_no_shadow_is_left_where_the_job_needs_its_pids(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.counter("job")
    crowded = PidsGroup("/pod", limit=9, tasks=2, peak=9, keeps_shadows=True)
    monkeypatch.setattr(cgroups, "pids_of", lambda _: [crowded])
    shadows: list[int] = []
    after(monkeypatch, "go", lambda: shadows.extend(filter(alive, shadows_of(engine, "job"))))
    assert "pids-max" in {finding.code for finding in take_job(engine).findings}
    assert not shadows

    monkeypatch.setattr(cgroups, "pids_of", lambda _: [replace(crowded, peak=8)])
    assert "pids-max" not in {finding.code for finding in take_job(engine).findings}
    assert shadows


@pytest.mark.slow
@pytest.mark.parametrize("spare_mib", [24, 80])
def test_the_copy_of_gpu_memory_counts_once(
    spare_mib: int,
    engine: Engine,
    gpu_job: None,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The job frees it, so its shadow adds nothing. Only the rest of its memory has to fit twice."""
    root = engine.root("job")

    def limits(_: object) -> list[MemoryGroup]:
        """Not a real one, which would be charged the stand-in's GPU too."""
        usage = anonymous_mib(root) * MIB
        return [MemoryGroup("/pod", (GPU_MIB + spare_mib) * MIB, usage, 0, 0, kills_all=True)]

    monkeypatch.setattr(cgroups, "memory_groups", limits)
    monkeypatch.setattr(
        cgroups, "memory_of", lambda pids: limits(pids) if root in pids else [cgroups.machine()]
    )
    held, early = held_at_go(monkeypatch), []
    after(monkeypatch, "page_streams", lambda: early.append(True))
    report = take_job(engine, gpu=True)
    assert bool(early) == (spare_mib < 32)
    assert ("oom-group" in {finding.code for finding in report.findings}) == (spare_mib < 32)
    assert GROWN not in report.findings
    assert (held[0] or 0) <= GPU_MIB * MIB
    engine.wait_lines("job", 3)
    os.kill(root, 9)
    eventually("it has ended", lambda: not engine.running())
    engine.restore("latest:job")
    lines = engine.wait_lines("job", 2)
    steps = {line.split()[1] for line in lines}
    assert len(steps) == len(set(lines)) < len(lines), "it computes steps again, with the same losses"
