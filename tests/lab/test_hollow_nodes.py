"""The benchmark's hollow nodes exchange the same messages with a command as real nodes with NCCL do."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.hollow.run import run
from benchmarks.hollow.scenario import Scenario
from tests.support import real_nccl
from tests.support.lab.gpu_cluster import GpuCluster, gpu_cluster

__all__ = ["gpu_cluster"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow, real_nccl.needed]

STEPS = ("run", "ps", "take", "migrate", "recover")
EXPLAINED = re.compile(
    r"""
    # What describes one job's processes and files.
      \.(environment|metadata|findings|forecast|sockets)\. | ^migrate.*\.outline\. | \.nproc_per_node$
    # The real job's working directory is a temporary folder.
    | \.needs_node$
    # Real ranks may happen to stand at one call, and a real survivor may have crashed.
    | reply\(target\) | ^recover.*\.running_(jobs|trees)$
    # The hollow cluster has etcd, several NICs, and a second survivor.
    | \.fence$ | request\.epoch$ | \.more_link_hosts$ | \.paths\. | End\ request\.tree$
    """,
    re.VERBOSE,
)


@pytest.fixture(autouse=True)
def caches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "4G")


def record_real_nodes(job: GpuCluster, folder: Path) -> None:
    def command(*words: str | Path) -> None:
        recorder = [sys.executable, "-m", "benchmarks.hollow.messages", folder / words[0]]
        environment = job.engine.environment | {"PYTHONPATH": str(Path(__file__).parents[2])}
        subprocess.run([*recorder, *words], env=environment, cwd=job.engine.folder, check=True)
        job.wait_steps(2)

    options = ("--gpu", "--lease", "5m", "--nodes", "n1,n2", "--nproc-per-node", "2")
    command("run", "--job-id", "train", *options, "--", *job.plain_command())
    command("ps", "--json")
    command("take", "train")
    command("migrate", "train", "--from", "n2", "--to", "n3")
    job.engine.ok("lab", "kill", "n3")
    command("recover", "train", "--spares", "n4", "--step-pattern", r"^\d (\d+) ")


def fields_in(folder: Path) -> set[str]:
    return {f"{step}: {line}" for step in STEPS for line in (folder / step).read_text().splitlines()}


def test_hollow_and_real_nodes_exchange_the_same_messages(gpu_cluster: GpuCluster, tmp_path_factory) -> None:
    of_real = tmp_path_factory.mktemp("real")
    of_hollow = tmp_path_factory.mktemp("hollow")
    gpu_cluster.add_rails()
    record_real_nodes(gpu_cluster, of_real)
    gpu_cluster.kill()
    assert not any(cost.failure for cost in run(Scenario(3, STEPS, sockets=16, messages=str(of_hollow))))
    real = fields_in(of_real)
    hollow = fields_in(of_hollow)
    assert "take: Operate request.reply(arm).values" in real
    differences = {line: "real" if line in real else "hollow" for line in real ^ hollow}
    unexplained = [f"{side} {line}" for line, side in differences.items() if not EXPLAINED.search(line)]
    assert not unexplained, "\n".join(sorted(unexplained))
