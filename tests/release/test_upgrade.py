"""Jobs and agents that the release started survive an upgrade."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from cw_snapshot.snapshot.native import native_dir
from tests.engine import Engine, eventually
from tests.release.installation import RELEASE, TODAY, Command, Installation, build_release
from tests.release.scenario import NODES
from tests.shared import shared

pytestmark = pytest.mark.root

COUNTER = (
    "perl", "-e",
    'open F, ">>", "count." . ($ENV{NODE_RANK} // 0);'
    'for ($n = 0;; $n++) { syswrite F, "$n\\n"; select undef, undef, undef, 0.05 }',
)  # fmt: skip
SWAPPED = ("--nodes", "n2,n1")
RANKS = ("--nproc-per-node", "1")
"""Makes cw-ranks a part of the job. An upgrade replaces that file."""


@pytest.fixture(scope="session")
@shared
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if subprocess.run(
        ["git", "-C", Path(__file__).parent, "cat-file", "-e", RELEASE], check=False
    ).returncode:
        pytest.skip(f"this copy lacks the release {RELEASE}: `git fetch --unshallow` brings it")
    return build_release(tmp_path_factory.mktemp("release"))


@pytest.fixture
def installation(release: Path, lasting: Path) -> Installation:
    return Installation(lasting, release)


@pytest.fixture
def installed(installation: Installation, engine: Engine) -> Command:
    command = Command(installation.python, engine)
    command.new_repository()
    return command


def assert_counts_on(engine: Engine, trees: int) -> None:
    """Every tree writes more lines, and none has started over."""

    def lines(tree: int) -> list[str]:
        path = engine.folder / f"count.{tree}"
        return path.read_text().split() if path.exists() else []

    before = {tree: len(lines(tree)) for tree in range(trees)}
    eventually("the job counts", lambda: all(len(lines(tree)) > n + 1 for tree, n in before.items()))
    assert all(lines(tree).count("0") == 1 for tree in before)


def take_and_restore(cw: Command, *where: str) -> None:
    trees = 2 if where else 1
    cw("take", "job")
    assert_counts_on(cw.engine, trees)
    cw("restore", cw("take --stop", "job")["snapshot"], *where)
    assert_counts_on(cw.engine, trees)


def test_an_upgrade_beneath_a_local_job(installation: Installation, installed: Command) -> None:
    installed("run", "--job-id", "job", *RANKS, "--", *COUNTER)
    assert_counts_on(installed.engine, 1)
    installation.upgrade()
    take_and_restore(installed)


@pytest.mark.lab
def test_an_upgrade_beneath_running_agents(installation: Installation, installed: Command) -> None:
    with installed.lab():
        installed("run", "--job-id", "job", *NODES, "--", *COUNTER)
        assert_counts_on(installed.engine, 2)
        old = installed("take", "job")["snapshot"]
        installation.upgrade()
        take_and_restore(installed, *SWAPPED)
        installed("logs", "job")
        installed("stop", "job")
        installed("restore", old, *NODES)
        assert_counts_on(installed.engine, 2)


@pytest.mark.lab
def test_trees_that_share_a_replaced_file(installation: Installation, installed: Command) -> None:
    with installed.lab():
        installed("run", "--job-id", "job", *NODES, *RANKS, "--", *COUNTER)
        assert_counts_on(installed.engine, 2)
        installation.upgrade()
        take_and_restore(installed, *SWAPPED)


def test_a_snapshot_of_today_survives_the_next_upgrade(engine: Engine, lasting: Path) -> None:
    native = shutil.copytree(native_dir(), lasting / "native")
    engine.environment["CW_SNAPSHOT_NATIVE_DIR"] = str(native)
    engine.job("job", COUNTER, *RANKS)
    assert_counts_on(engine, 1)
    for _ in range(2):
        engine.take("job", "--stop")
        (native / "cw-ranks").unlink()
        shutil.copy("/bin/true", native / "cw-ranks")
        engine.restore("latest:job")
        assert_counts_on(engine, 1)


@pytest.mark.lab
def test_todays_command_with_nodes_of_the_release(installed: Command, engine: Engine) -> None:
    today = Command(TODAY, engine)
    with installed.lab():
        today("run", "--job-id", "job", *NODES, *RANKS, "--", *COUNTER)
        assert_counts_on(engine, 2)
        today("take --plan", "job")
        take_and_restore(today, *SWAPPED)
        today("stop", "job")
