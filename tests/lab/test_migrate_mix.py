"""Whatever a take handles, a migration handles: the job of tests/root/test_descriptor_mix.py migrates."""

from __future__ import annotations

import sys
from pathlib import Path
from random import Random

import pytest

from cw_snapshot.lab import namespaces
from tests.lab.conftest import MakeLab
from tests.support import surroundings
from tests.support.engine import Engine, eventually
from tests.support.jobs import descriptors as job
from tests.support.lab.cluster import EXCHANGE, Cluster

pytestmark = pytest.mark.lab

EXCLUSIVE = {"flock", "folder_flock", "posix_lock", "inherited_lock", "mapped_lock", "ofd_lock", "fifo"}
"""Source and destination share these files, and can't both hold them. Only a restart moves such a job."""
LIVE = [kind for kind in job.TAKEN if kind not in EXCLUSIVE]


def migrates(engine: Engine, make_lab: MakeLab, top: Path, words: list[str], *options: str) -> dict:
    """Run the job with these kinds, migrate it, and let it check them. Returns the migration's report."""
    print(*words)
    cluster = Cluster(engine, make_lab(nodes=2, nics=1), EXCHANGE)
    for node in cluster.lab.plan.members:
        address = f"address add {job.ADDRESS}/32 dev lo"
        interface = f"link add {job.INTERFACE} index {job.INDEX} up type veth"
        namespaces.batch([address, interface], namespace=node.namespace)

    def said() -> list[str]:
        return [line for line in cluster.logs() if not line.startswith("== ")]

    with surroundings.collector(top / "to_collector"):
        engine.ok(
            "run",
            "--job-id",
            "train",
            "--nodes",
            "n1",
            "--",
            sys.executable,
            job.__file__,
            top,
            *words,
            cwd=top,
        )
        assert eventually("it is ready", said) == ["ready"]
        route = ("--from", "n1", "--to", "n2", "--max-pause", "60s")
        report = engine.ok("migrate", "train", *route, "--json", *options).json
        (top / "go").touch()
        assert (engine.run("wait", "train").code, said()) == (0, ["ready", "end"]), "\n".join(said())
    return report


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))])
def test_every_kind_at_once_migrates(engine: Engine, make_lab: MakeLab, lasting: Path, seed: int) -> None:
    words = [*LIVE, "--"]
    Random(seed).shuffle(words)  # noqa: S311
    migrates(engine, make_lab, lasting, words)


@pytest.mark.slow
def test_locks_on_shared_files_move_by_a_restart(engine: Engine, make_lab: MakeLab, lasting: Path) -> None:
    assert migrates(engine, make_lab, lasting, [*sorted(EXCLUSIVE), "--"], "--or-restart")["restarted"]
