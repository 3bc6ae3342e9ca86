"""The files of a job in a container that lie on a volume: its TMPDIR, its script and its checkpoints."""

from __future__ import annotations

import os
import shutil

import pytest

from tests.lab.conftest import make_lab  # noqa: F401
from tests.support.build import JOBS
from tests.support.containers.entering import WAITS, counts, into, start, taking
from tests.support.containers.lost_nodes import Ranks
from tests.support.containers.standbys import Agent
from tests.support.engine import eventually

pytestmark = pytest.mark.root

JOB = """
import itertools, os, pathlib, tempfile, time
spilled = pathlib.Path(tempfile.mkdtemp(), "spilled"); spilled.write_text("rows")
saved = False
for n in itertools.count():
    assert spilled.read_text() == "rows"
    if os.path.exists("/data/save") and not saved: saved = not os.makedirs("/data/out/step-1")
    print(n, flush=True); time.sleep(0.02)
"""


@pytest.mark.slow_cases("bubblewrap")
@pytest.mark.parametrize("runtime", ["podman", "bubblewrap"])
def test_they_come_back_or_get_out_of_the_way(engine, lasting, request, runtime):
    boxes = request.getfixturevalue(runtime)
    volume = f"{lasting}:/data"
    (lasting / "tmp").mkdir()
    for folder in (lasting, lasting / "tmp"):
        os.chown(folder, 1000, 1000)
    (lasting / "job.py").write_text(JOB)
    (lasting / "run.sh").write_text("TMPDIR=/data/tmp python3 /data/job.py --output_dir /data/out\nexit\n")
    old = start(boxes, ["setsid", "-w", "sh", "/data/run.sh"], volume, user=1000)
    counts(old)
    engine.ok(*taking(old))
    (lasting / "save").touch()
    eventually("it has saved", (lasting / "out/step-1").exists)
    old.remove()
    (lasting / "run.sh").write_text("the next experiment")
    for _ in range(2):  # the second snapshot has the script's copy
        shutil.rmtree(lasting / "tmp")
        new = start(boxes, WAITS, volume, user=1000)
        assert engine.ok(*into(new), "--files", "set-aside").err.count("set /data/out/step-1 aside") == 1
        counts(new)
        engine.ok("take", "job", "--stop")
        new.remove()
        eventually("it is back, although the container is gone", (lasting / "out/step-1").exists)


def test_a_standby_sets_a_checkpoint_aside_and_a_new_start_finds_it(engine, lasting, podman):
    def container():
        command = ["sh", "-c", "cd /data && exec python3 saver.py"]
        return agent.run(
            podman, "job", command, "--files", "set-aside", volumes=[f"{lasting}:/data"], user=1000
        )

    agent = Agent(engine)
    os.chown(lasting, 1000, 1000)
    shutil.copy(JOBS / "saver.py", lasting)
    first = container()
    first.await_log("found")
    snapshot = engine.ok("take", "job", "--json").json["snapshot"]
    (lasting / "save-0").touch()
    first.await_log("saved 0")
    first.remove()
    (lasting / "save-0").unlink()
    second = container()
    second.await_log("checkpoint_0 aside")
    second.remove()
    engine.ok("rm", snapshot)
    container().await_log("found checkpoint_0")


@pytest.mark.lab
@pytest.mark.slow
def test_recover_checks_the_volumes_first_and_passes_set_aside_on(engine, make_lab, podman):  # noqa: F811
    def recover():
        words = ("--assume-dead", "n2", "--files", "set-aside", "--json")
        return engine.run("recover", "train", *job.on_node("n1"), *words).json

    job = Ranks(engine, make_lab(nodes=3, nics=1), podman)
    (job.out / "data").write_bytes(bytes(2 << 20))
    first, second = (job.rank(n, f"n{n + 1}", "--stay", wrapper='exec "$@" 7</out/data') for n in (0, 1))
    job.snapshot()
    first.exec("mkdir", "/out/step-9")
    job.power_off("n2", second, confirmed=False)
    job.rank(1, "n3", "--stay").await_log("no proof of death")
    (job.out / "data").write_text("other")
    refusal = recover()
    assert [line.partition("/out/data")[0] for line in refusal["evidence"][:2]] == ["n1: ", "n3: "], refusal
    assert "stays" not in first.logs()
    (job.out / "data").write_bytes(bytes(2 << 20))
    assert recover()["recovered"]
    assert not (job.out / "step-9").exists()
