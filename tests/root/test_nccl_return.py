"""After a take, NCCL's communicators are as the job had them: with their plugin, and connected."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support import real_nccl
from tests.support.engine import Engine
from tests.support.fake_nccl.harness import TAKE, NcclJob, nccl_job, slow

pytestmark = pytest.mark.root

# A take under a limit that leaves no room for shadows, with a store that keeps it waiting.
STORES_IN_THE_PAUSE = """
import time
from cw_snapshot.cli import main
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.take.tree_take import TreeTake
cgroups.pids_of = lambda _: [cgroups.PidsGroup("/pod", limit=99, tasks=2, peak=99, keeps_shadows=True)]
TreeTake.page_streams = lambda node, streams=TreeTake.page_streams: time.sleep(8) or streams(node)
main.run()
"""


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    engine.environment["FAKE_NCCL_VERSION"] = "22907"
    with nccl_job(engine, monkeypatch) as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "plugin", "lazily"),
    [("overlap", True, "0"), ("overlap", False, "1"), ("ring", False, "0"), slow("ring", True, "0")],
)
def test_calls_that_did_not_block_before_do_not_afterwards(
    job: NcclJob, program: str, plugin: bool, lazily: str
) -> None:
    job.engine.environment["NCCL_RUNTIME_CONNECT"] = lazily
    if plugin:
        job.use_plugin(stays=False)
    job.start(program, 2)
    first = job.take()
    assert not [finding for finding in first["findings"] if finding["code"].startswith("nccl")]
    times, expected = first["pause_parts_seconds"], job.take("--stop")["predicted"]["pause_parts_seconds"]
    assert expected["nccl"] == pytest.approx(times["locked"] + times["went"] - times["released"], abs=1e-3)
    job.restore()
    job.ends_well()


def test_a_job_that_would_lose_its_plugin_is_refused(job: NcclJob) -> None:
    job.use_plugin(stays=False)
    job.engine.environment["NCCL_NET_PLUGIN_REF_COUNT"] = "0"
    job.start("dp", 1)
    job.take_fails(3, "unloads its net plugin", "NCCL_NET_PLUGIN_REF_COUNT=1")
    job.trains()


@pytest.mark.slow
@pytest.mark.alone
@real_nccl.needed
def test_twenty_communicators_go_down_in_the_time_of_two(job: NcclJob) -> None:
    """One by one they take 3 s or more."""
    job.start("many", 1)
    takes = [job.take()["pause_parts_seconds"] for _ in range(2)]
    assert min(times["down"] - times["cut"] for times in takes) < 2


@pytest.mark.slow
def test_ranks_stay_down_while_pages_are_stored_in_the_pause(job: NcclJob) -> None:
    """That pause is longer than their lease."""
    job.hurry(10)
    job.start("dp", 2)
    command = [sys.executable, "-c", STORES_IN_THE_PAUSE, *TAKE, "--max-pause", "60s"]
    report = json.loads(subprocess.check_output(command, env=job.engine.environment))
    assert report["pause_seconds"] > 8
    job.trains()
    job.restore()
    job.ends_well()
