"""What a job has made in its temporary folders comes back with it, and nothing else does."""

from __future__ import annotations

import os
import shutil
import stat
import time
from pathlib import Path

import pytest

from tests.support.engine import eventually
from tests.support.root.next_node import WAITS, result
from tests.support.users import PYTHON

pytestmark = pytest.mark.root

FILLS = """
import socket
cache = os.environ["TMPDIR"] + "/spill"
os.makedirs(cache + "/deep/er", 0o750)
files = {"empty": b"", "deep/caf\\udce9\\n": b"o", "deep/er/large": os.urandom(3 << 20), "page": bytes(4097)}
for name, data in files.items():
    with open(f"{cache}/{name}", "wb") as file: file.write(data)
os.symlink("deep/er", cache + "/latest")
held = open(cache + "/page", "rb")
server = socket.socket(socket.AF_UNIX); server.bind(cache + "/socket"); server.listen()
"""
CHECKS = """
print(all(open(f"{cache}/{name}", "rb").read() == data for name, data in files.items()))
print(os.listdir(cache + "/latest"), len(held.read()))
"""
WHOLE = ["True", "['large'] 4097"]


@pytest.fixture
def tmpdir(lasting: Path) -> Path:
    """As a prolog makes it for the user `nobody`."""
    for folder in (lasting, lasting / "scratch", lasting / "scratch/4711"):
        folder.mkdir(exist_ok=True)
        shutil.chown(folder, "nobody", "nogroup")
    time.sleep(0.05)  # it is older than the job
    return lasting / "scratch/4711"


def start(engine, tmpdir, before, after="", variables=""):
    """The root process has no TMPDIR: the script sets it."""
    script = f'export TMPDIR={tmpdir} {variables}; "$0" -c "$1"; exit'
    command = ["sh", "-c", script, PYTHON, f"import mmap, os, time\n{before}{WAITS}{after}"]
    engine.job("job", command, "--user", "nobody", cwd=tmpdir.parents[1])
    eventually("it is ready", lambda: engine.log("job"))
    assert engine.log("job") == ["ready"]


def left_behind(report, below):
    return [f["evidence"] for f in report["findings"] if str(below) in f["evidence"]]


def make_as_user(folder):
    folder.mkdir(0o700)
    shutil.chown(folder, "nobody")


@pytest.mark.quick("temporary-files")
def test_a_tmpdir_is_made_again_with_the_jobs_own_files(engine, lasting, tmpdir):
    start(engine, tmpdir, FILLS, CHECKS)
    for _ in range(2):  # the second time, TMPDIR itself is newer than the job
        make_as_user(tmpdir / "spill-of-another-job")
        (tmpdir / "spill/roots").write_text("secret")
        assert left_behind(engine.take("job", "--stop"), lasting) == []
        shutil.rmtree(tmpdir.parent)
        engine.restore("latest:job")
        assert os.listdir(tmpdir) == ["spill"]
        assert not (tmpdir / "spill/roots").exists()
    assert {path.lstat().st_uid for path in lasting.rglob("*")} == {lasting.stat().st_uid}
    assert stat.S_IMODE((tmpdir / "spill/deep/er").stat().st_mode) == 0o750
    assert result(engine, lasting) == WHOLE


def test_a_relative_tmpdir_counts_from_the_working_folder(engine, lasting, tmpdir):
    make = "import tempfile; folder = tempfile.mkdtemp(); open(folder + '/closed', 'w').close()\n"
    start(engine, tmpdir, make, "print(os.listdir(folder))", "TMPDIR=./scratch/4711")
    engine.take("job", "--stop")
    shutil.rmtree(tmpdir)
    engine.restore("latest:job")
    assert result(engine, lasting) == ["['closed']"]


def test_all_in_a_batch_jobs_own_tmpdir_comes_with_it(engine, lasting, tmpdir):
    make_as_user(tmpdir / "staged")
    start(engine, tmpdir, "", "print(os.listdir(os.environ['TMPDIR']))", "SLURM_JOB_ID=4711")
    engine.take("job", "--stop")
    shutil.rmtree(tmpdir)
    engine.restore("latest:job")
    assert result(engine, lasting) == ["['staged']"]


def test_a_staged_input_in_a_shared_tmpdir_gets_a_warning(engine, lasting, tmpdir):
    make_as_user(tmpdir / "staged")
    time.sleep(0.05)
    command = ["env", f"TMPDIR={tmpdir}", "sh", "-c", "sleep 600; exit", f"--data={tmpdir}/staged"]
    engine.job("job", command, "--user", "nobody", cwd=lasting)
    assert left_behind(engine.take("job"), lasting) == [f"{tmpdir}/staged"]


def test_root_makes_no_tmpdir_that_the_user_could_not(engine, lasting, tmpdir):
    shutil.chown(tmpdir.parent, "root")
    start(engine, tmpdir, "", variables="SLURM_JOB_ID=4711")
    assert left_behind(engine.take("job", "--stop"), lasting) == [str(tmpdir)]
    tmpdir.rmdir()
    assert f"may not create anything in {tmpdir.parent}" in engine.ok("restore", "latest:job").err
    assert not tmpdir.exists()


def test_another_jobs_files_are_not_overwritten(engine, lasting, tmpdir):
    start(engine, tmpdir, FILLS + "state = open(cache + '/state', 'w+b', 0); state.write(b'mine')")
    engine.take("job", "--stop")
    for name in ("empty", "state"):
        (tmpdir / "new").write_text("theirs")
        shutil.chown(tmpdir / "new", "nobody")
        (tmpdir / "spill" / name).rename(lasting / name)  # so that its inode number is not reused
        (tmpdir / "new").rename(tmpdir / "spill" / name)
    with (tmpdir / "spill/state").open() as theirs:
        refused = engine.run("restore", "latest:job", "--files", "rewind")
        assert refused.code == 3 and f"pid {os.getpid()}" in refused.err
        assert Path(theirs.name).read_text() == "theirs"
    assert f"stays as it is [{tmpdir}/spill/empty]" in engine.ok("restore", "job", "--files", "rewind").err
    assert (tmpdir / "spill/empty").read_text() == "theirs"


def test_a_plan_and_a_take_name_what_is_past_the_budget(engine, lasting, tmpdir):
    start(engine, tmpdir, FILLS + "with open(cache + '/huge', 'w') as file: file.truncate(2 << 30)", CHECKS)
    for report in (engine.plan("job"), engine.take("job")):
        assert left_behind(report, lasting) == [f"{tmpdir}/spill: 1 file(s) with {2 << 30} bytes"]
    engine.stop("job")
    shutil.rmtree(tmpdir)
    assert engine.run("restore", "latest:job", "--json").json["code"] == "snapshot-incomplete"
    engine.restore("latest:job", "--files", "rewind")
    assert result(engine, lasting) == WHOLE


def test_files_that_change_all_the_time_are_those_of_the_pause(engine, lasting):
    """Each is written through a mapping, lives for milliseconds, and only a pipe knows its name."""
    prefix = f"cw-test-{os.getpid()}-"
    code = f"""
import itertools, mmap, os, time
names, sent = os.pipe()
for n in itertools.count():
    name = b"{prefix}%09dx" % n
    with open(b"/dev/shm/" + name, "x+b") as block:
        block.truncate(8)
        with mmap.mmap(block.fileno(), 8) as view: view[:] = n.to_bytes(8, "big")
    os.write(sent, name); time.sleep(0.002)
    if n >= 5:
        with open(b"/dev/shm/" + os.read(names, len(name)), "rb") as block:
            assert int.from_bytes(block.read(), "big") == n - 5
        os.unlink(block.name); print(n, flush=True)
"""

    def lose_node():
        engine.stop("job")
        for path in Path("/dev/shm").glob(f"{prefix}*"):
            path.unlink()

    engine.job("job", [PYTHON, "-c", code], cwd=lasting)
    try:
        engine.wait_lines("job", 3)
        assert left_behind(engine.take("job"), prefix) == []
        lose_node()
        engine.restore("latest:job")
        assert engine.wait_lines("job", 20)[-1].isdigit()
    finally:
        lose_node()
