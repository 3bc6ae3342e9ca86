"""Trainings over the net plugin come to the very parameters of gloo, also while links are pulled."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.net_faults import Fault, Faults, Kind
from cw_snapshot.lab import namespaces
from tests.lab.conftest import MakeLab

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"
FSDP = Path(__file__).parents[1] / "support/jobs/fsdp.py"
LIMIT = 240


def start(
    script: Path, *words: str | Path, nodes: tuple[str, ...] = ("", ""), address: str = "127.0.0.1"
) -> list[subprocess.Popen[str]]:
    """Two ranks, each in the namespace of a node or where we are."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    common = {
        "MASTER_ADDR": address, "MASTER_PORT": str(port), "WORLD_SIZE": "2", "OMP_NUM_THREADS": "1",
        "PYTHONPATH": str(EXAMPLES), "CWSNAP_NET_IFNAME": "eth" if nodes[0] else "=lo",
        "GLOO_SOCKET_IFNAME": "mgmt0" if nodes[0] else "lo",
    }  # fmt: skip
    return [
        subprocess.Popen(
            [*(namespaces.command_prefix(node) if node else []), sys.executable, script, *words],
            env=os.environ | common | {"RANK": str(rank)}, stdout=subprocess.PIPE, text=True,
        )
        for rank, node in enumerate(nodes)
    ]  # fmt: skip


def output(ranks: list[subprocess.Popen[str]]) -> list[str]:
    try:
        said = [rank.communicate(timeout=LIMIT)[0] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert [rank.returncode for rank in ranks] == [0, 0]
    return said


def final(folder: Path) -> list[str]:
    """What the ranks of examples/train_ddp.py have written: every loss, and the hash of the parameters."""
    return [(folder / f"losses.{rank}").read_text() for rank in (0, 1)]


def test_ddp_while_links_are_pulled(make_lab: MakeLab, tmp_path: Path) -> None:
    plan = make_lab(nodes=2, nics=4).plan
    words = ("--steps", "200", "--width", "256", "--workers", "0", "--out")
    output(start(EXAMPLES / "train_ddp.py", *words, tmp_path / "gloo"))
    nodes = tuple(node.namespace for node in plan.members)
    ranks = start(
        EXAMPLES / "train_ddp.py", *words, tmp_path / "cwsnap", "--backend", "cwsnap", "--sleep", "0.02",
        nodes=nodes, address=plan.members[0].address,
    )  # fmt: skip
    lines = tmp_path / "cwsnap" / "losses.0"
    dice, pulled = random.Random(1), 0  # noqa: S311 - the same for each run
    kinds = (Kind.PULLED, Kind.OFF, Kind.SILENT, Kind.ONE_WAY)
    with Faults(plan, (ranks[0].pid, ranks[1].pid)) as faults:
        while all(rank.poll() is None for rank in ranks):
            if lines.exists() and lines.stat().st_size:
                at = dice.sample(range(4), 3)
                found = [Fault(dice.choice(kinds), dice.randrange(2), (nic,), 0) for nic in at]
                for fault in found:
                    faults.begin(fault)
                time.sleep(dice.uniform(0.05, 0.4))
                for fault in found:
                    faults.end(fault)
                pulled += 3
            time.sleep(0.1)
    output(ranks)
    assert pulled >= 15
    assert final(tmp_path / "cwsnap") == final(tmp_path / "gloo")


def test_fsdp(tmp_path: Path) -> None:
    said = [output(start(FSDP, backend, "20")) for backend in ("gloo", "cwsnap")]
    assert len(said[0][0]) > 60
    assert said[0] == said[1]
