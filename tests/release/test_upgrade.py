"""Jobs and agents that a release started survive an upgrade."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

import cw_snapshot
from cw_snapshot.snapshot.native import native_dir
from tests.release import PROTOCOL_4
from tests.release.installation import TODAY, Command, Installation, build_release
from tests.release.scenario import NODES
from tests.support.engine import Engine
from tests.support.release.upgrade import COUNTER, assert_counts_on, restart_agent
from tests.support.root.export import start

pytestmark = pytest.mark.root

CONNECTED = (
    "perl", "-MIO::Socket::INET", "-e",
    '$s = IO::Socket::INET->new(Listen => 1, LocalPort => 7000)->accept unless $ENV{NODE_RANK};'
    '$s = IO::Socket::INET->new("$ENV{MASTER_ADDR}:7000") or sleep 1 until $s;'
    + COUNTER[-1].replace("{ syswrite", '{ syswrite $s, "."; sysread $s, $_, 1 or die; syswrite'),
)  # fmt: skip
"""Two counters that go on only while their connection works."""
SWAPPED = ("--nodes", "n2,n1")
RANKS = ("--nproc-per-node", "1")
"""Makes cw-ranks a part of the job. An upgrade replaces that file."""
_LATER = ("second", "third", "fourth", "fifth")


@pytest.fixture(params=["oldest", *(pytest.param(name, marks=pytest.mark.slow) for name in _LATER)])
def installation(request: pytest.FixtureRequest, lasting: Path) -> Installation:
    return Installation(lasting, request.getfixturevalue(request.param))


@pytest.fixture
def installed(installation: Installation, engine: Engine) -> Command:
    command = Command(installation.python, engine)
    command.new_repository()
    return command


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
    installation.uninstall()
    assert_counts_on(installed.engine, 1)


def test_the_release_and_today_share_a_repository(installed: Command, engine: Engine) -> None:
    """Each deduplicates against, restores, verifies and prunes what the other wrote."""
    today = Command(TODAY, engine)
    installed("run", "--job-id", "job", "--", *COUNTER)
    assert_counts_on(engine, 1)
    first = installed("take", "job")["snapshot"]
    second = today("take --stop", "job")
    assert second["pages"]["known_bytes"] and any((engine.repository / "locations").iterdir())
    installed("verify", second["snapshot"])
    packs = set(engine.repository.glob("packs/*/*"))
    today("rm", first)
    for _ in ("mark", "delete"):
        installed("repo prune --alone --grace 0 --max-unused 0")
    assert packs - set(engine.repository.glob("packs/*/*")), "chunks have moved"
    for restorer in (installed, today):
        restorer("restore", second["snapshot"], "--files", "keep")
        third = today("take --stop", "job")
        assert third["pages"]["known_bytes"]
    today("repo prune --alone --free-after 0")
    installed("repo verify")


@pytest.mark.slow
@pytest.mark.parametrize("installation", ["fourth", "fifth"], indirect=True)
@pytest.mark.parametrize("exporter", ["release", "today"])
def test_exported_images_go_on_after_an_upgrade(
    installation: Installation, installed: Command, engine: Engine, exporter: str
) -> None:
    installed("run", "--job-id", "job", "--", *COUNTER)
    assert_counts_on(engine, 1)
    installed("take --stop", "job")
    cw = installed if exporter == "release" else Command(TODAY, engine)
    cw("repo export", "latest:job", engine.folder / "export")
    installation.upgrade()
    (script,) = (engine.folder / "export").rglob("restore.sh")
    start(engine, script)
    assert_counts_on(engine, 1)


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


_ASKED_AFTER_AN_UPGRADE = """
import cw_snapshot.coordinator.node.server
from cw_snapshot.coordinator.node import topics as handlers
from cw_snapshot.coordinator.protocol.messages import checkup, containers, probes, same_step, topics
print(flush=True)
input()
if hasattr(handlers, "ROUTES"):  # since a357bd17
    for route in handlers.ROUTES.values():
        route.load()
    import cw_snapshot.snapshot.preflight.start.gpu  # at the first `run --gpu`
    raise SystemExit
for module in (checkup, containers, probes, same_step, topics):
    for topic in vars(module).values():
        if isinstance(topic, topics.Topic):
            handlers._handler(topic)
"""


@pytest.mark.parametrize("release", ["third", pytest.param("fourth", marks=pytest.mark.slow), "fifth"])
def test_a_running_agent_loads_every_handler_after_an_upgrade(
    lasting: Path, release: str, request: pytest.FixtureRequest
) -> None:
    """It imports a topic's handler at the first question, and so from today's files."""
    installation = Installation(lasting, request.getfixturevalue(release))
    command = [installation.python, "-I", "-c", _ASKED_AFTER_AN_UPGRADE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        agent.stdout.readline()
        installation.upgrade()
        agent.communicate(b"\n")
    assert agent.returncode == 0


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
def test_todays_command_with_nodes_of_the_release(
    installed: Command, engine: Engine, request: pytest.FixtureRequest
) -> None:
    today = Command(TODAY, engine)
    with installed.lab():
        today("run", "--job-id", "job", *NODES, *RANKS, "--", *COUNTER)
        assert_counts_on(engine, 2)
        today("take --plan", "job")
        found = {one["code"]: one for one in today("doctor", exits=None)["findings"]}
        assert found["agents"]["severity"] == "ok"
        if request.node.callspec.params["installation"] in (
            "oldest",
            "second",
        ):  # they don't say their versions
            assert "too old" in found["versions"]["what"]
        take_and_restore(today, *SWAPPED)
        today("stop", "job")


@pytest.mark.lab
@pytest.mark.timeout(600)
def test_a_rolling_upgrade(engine: Engine, lasting: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    installation = Installation(lasting, build_release(tmp_path_factory.mktemp("previous"), PROTOCOL_4))
    before, today = Command(installation.python, engine), Command(TODAY, engine)
    before.new_repository()
    move = ("migrate", "job", "--from", "n1", "--to", "n3")

    def assert_move_refused_by(*old: str) -> None:
        error = today(*move, exits=3)
        assert error["evidence"] == [f"too old: {', '.join(old)}"], error
        assert error["code"] == "newer-protocol", error
        assert_counts_on(engine, 2)

    with before.lab(nodes=3) as lab:
        before("run", "--job-id", "job", *NODES, *RANKS, "--", *CONNECTED)
        assert_counts_on(engine, 2)
        restart_agent(lab, "n1")
        mixed = before("take", "job")["snapshot"]
        assert_move_refused_by("n2", "n3")
        restart_agent(lab, "n3")
        assert_move_refused_by("n2")  # which would only stand by
        today("take", "job")
        installation.upgrade()  # n2 has the new files, and still the old agent
        today("take", "job")
        restart_agent(lab, "n2")
        today(*move)
        assert {"perl", "cw-routes"} <= restart_agent(lab, "n2")  # it translates for the moved peer
        assert_counts_on(engine, 2)
        where = {"state_dir": engine.state, "repository": engine.repository, "cluster": lab.cluster_file}
        assert [job.nodes for job in cw_snapshot.jobs(**where)] == [["n3", "n2"]]
        assert cw_snapshot.take("job", stop=True, **where).stopped_job
        cw_snapshot.restore(mixed, nodes=["n1", "n2"], **where)
        assert_counts_on(engine, 2)
