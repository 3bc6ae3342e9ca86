"""What a user without rights puts in root's way, in a job or beside it, is neither believed nor followed."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, take_limits
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.files.special import deleted_links as linked_files
from cw_snapshot.snapshot.kernel import procfs, tree, work_folder
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.process import launch
from cw_snapshot.snapshot.take.tree_take import TreeTake
from tests.support.engine import COMMAND, Done, Engine, alive, eventually

pytestmark = pytest.mark.root

NOBODY = 65534
AS_USER = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--")
PYTHON = "/usr/bin/python3"


def sleeper(engine: Engine, *around: str) -> int:
    pid = engine.other_process([*around, "sleep", "600"], stdin=-3, stdout=-3, stderr=-3, cwd="/").pid
    eventually("it sleeps", lambda: procfs.read_stat(pid).comm == "sleep")
    return pid


def users_job(engine: Engine, code: str) -> int:
    """Start Python code that prints a line when it is ready."""
    engine.job("job", [PYTHON, "-u", "-c", code], "--user", "nobody", cwd=Path("/"))
    eventually("it is ready", lambda: engine.log("job"))
    return engine.root("job")


class Machine:
    """A mount namespace with an empty /dev/shm, and a process to take."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        mount = 'mount -t tmpfs tmpfs /dev/shm && exec "$0" "$@" <>/dev/null >&0 2>&0'
        self._pid = sleeper(engine, "unshare", "--mount", "sh", "-c", mount)
        self.enter = ("nsenter", f"--target={self._pid}", "--mount", "--")
        self.shm = Path(f"/proc/{self._pid}/root/dev/shm")

    def shell(self, script: str, *user: str) -> None:
        subprocess.run([*self.enter, *user, "sh", "-ec", f"cd /dev/shm; {script}"], check=True)

    def take(self) -> Done:
        words = [*self.enter, str(COMMAND), "take", "--pid", str(self._pid), "--max-pause", "30s"]
        done = subprocess.run(
            words, env=self._engine.environment, capture_output=True, text=True, timeout=90, check=False
        )
        return Done(done.returncode, done.stdout, done.stderr)


@pytest.fixture
def machine(engine: Engine) -> Machine:
    return Machine(engine)


def dead_restore(folder: str, pid: int) -> str:
    """A script that makes a work folder whose repair kills `pid`."""
    told = f"cw-guard 1\nrestore\nroot {pid} {procfs.read_stat(pid).starttime}"
    return f"mkdir -p -m 711 {folder}; echo '{told}' > {folder}/guard"


@pytest.mark.slow
def test_only_roots_work_folders_are_repaired(engine: Engine, machine: Machine) -> None:
    bystander, half_restored = sleeper(engine), sleeper(engine)
    machine.shell("mkdir -m 700 cw-snapshot-0-roots")
    machine.shell(dead_restore("cw-snapshot-0-roots/cw-snapshot.dead", half_restored))
    machine.shell(dead_restore("cw-snapshot.unrelated", bystander))
    machine.shell("ln -s . cw-snapshot-0-link; mkdir -m 700 cw-snapshot-0", *AS_USER)
    forged = ("cw-snapshot.forged", "cw-snapshot-0/cw-snapshot.forged")
    for folder in forged:
        machine.shell(dead_restore(folder, bystander), *AS_USER)
    done = machine.take()
    assert alive(bystander)
    assert done.code == 0, done.err
    assert all((machine.shm / folder / "guard").exists() for folder in (*forged, "cw-snapshot.unrelated"))
    eventually("root's own is repaired", lambda: not alive(half_restored))
    assert not (machine.shm / "cw-snapshot-0-roots/cw-snapshot.dead").exists()


@pytest.mark.slow
def test_names_taken_first_block_no_take(engine: Engine, machine: Machine) -> None:
    machine.shell("mkdir cw-snapshot-lock cw-snapshot.a; mkfifo cw-snapshot.a/guard cw-snapshot-0", *AS_USER)
    sleeper(engine, *machine.enter, *AS_USER, "flock", "--no-fork", "/dev/shm")
    done = machine.take()
    assert done.code == 0, done.err
    (home,) = (path.lstat() for path in machine.shm.iterdir() if path.lstat().st_uid == 0)
    assert home.st_mode == 0o40700


@pytest.mark.slow
def test_a_tmpfs_where_users_can_rename_our_folders_is_refused(machine: Machine) -> None:
    machine.shell("chmod -t .; mkdir roots")
    machine.shell("mv roots mine", *AS_USER)
    done = machine.take()
    assert done.code == 3 and "without the sticky bit" in done.err


def test_a_user_namespace_is_refused_even_with_force(engine: Engine) -> None:
    pid = sleeper(engine, *AS_USER, "unshare", "--map-root-user")
    done = engine.run("take", "--pid", str(pid), "--force")
    assert done.code == 3, done.err
    assert f"pid {pid}: the process is in another user namespace, made by uid {NOBODY}" in done.err


@contextmanager
def opened_take(root: int) -> Iterator[tuple[TreeTake, Path]]:
    name = f"test-of-users-{root}"
    limits = take_limits(DeadlineInputs(1, 1 << 20), timedelta(seconds=60), stop=False)
    take = TreeTake(tree.find(root), criu=find_criu(), name=name, limits=limits)
    try:
        take.open()
        yield take, work_folder.work_folder_of(name)
    finally:
        take.abort()


MOVES = """
import ctypes, signal, time
signal.signal(signal.SIGUSR1, lambda *_: print(ctypes.CDLL(None).unshare(0x10020000)))  # user and mount
print("ready"); time.sleep(600)
"""


def test_a_job_that_changes_namespaces_after_the_check_is_not_dumped(engine: Engine) -> None:
    root = users_job(engine, MOVES)
    with opened_take(root) as (take, _):
        os.kill(root, signal.SIGUSR1)
        eventually("it has moved", lambda: engine.log("job")[1:] == ["0"])
        take.stop()
        with pytest.raises(CwError, match=r"moved to another namespace \(mnt, user\)"):
            take.skeleton()
    eventually("it runs on", lambda: procfs.read_stat(root).state == "S")


def test_images_are_out_of_the_users_reach_under_any_umask(engine: Engine) -> None:
    root = sleeper(engine, *AS_USER)
    umask = os.umask(0)
    try:
        with opened_take(root) as (take, folder):
            take.stop()
            take.skeleton()
            for path in (folder / "images", folder / "guard"):
                assert subprocess.run([*AS_USER, "test", "-w", path], check=False).returncode == 1
                assert not path.stat().st_mode & 0o077
            assert {path.stat().st_uid for path in folder.rglob("*")} == {0}
    finally:
        os.umask(umask)


NAMED_SHADOW = """
import os, time
if not os.fork():
    if os.fork(): os._exit(0)
    while os.getppid() != 1: time.sleep(0.01)
    with open("/proc/self/comm", "w") as comm: comm.write("cw-shadow")
    print("ready"); os.closerange({first}, 1024)
time.sleep(600)
"""


def test_the_name_of_a_shadow_hides_no_orphan(engine: Engine) -> None:
    assert len(tree.find(users_job(engine, NAMED_SHADOW.format(first=3))).orphans) == 1


@pytest.mark.slow
def test_a_false_shadow_does_not_run_on_after_its_job(engine: Engine) -> None:
    root = users_job(engine, NAMED_SHADOW.format(first=0))
    init = procfs.read_stat(root).ppid
    eventually("it has closed all", lambda: not all(map(procfs.descriptors, procfs.children(init))))
    os.kill(root, signal.SIGKILL)
    eventually("all have ended", lambda: not alive(init), 60)


@pytest.fixture
def secret(tmp_path: Path) -> Iterator[Path]:
    """A file of root's that must stay as it is."""
    path = tmp_path / "secret"
    path.write_text("root's own")
    yield path
    assert (path.read_text(), path.stat().st_uid) == ("root's own", 0)


def users_link(link: Path, target: Path) -> Path:
    link.parent.mkdir(exist_ok=True)
    os.chown(link.parent, NOBODY, NOBODY)
    subprocess.run([*AS_USER, "ln", "-s", target, link.name], cwd=link.parent, check=True)
    return link


def test_a_log_behind_a_users_link_is_refused(tmp_path: Path, secret: Path) -> None:
    status = tmp_path / "status"
    folder = users_link(tmp_path / "home/folder", tmp_path)
    for log in (users_link(tmp_path / "home/log", secret), folder / secret.name):
        with pytest.raises(launch.LaunchFailedError, match=f"symbolic link of uid {NOBODY}"):
            launch.launch_job(["/bin/echo"], environment={}, folder=tmp_path, log=log, status=status)
        # As if the link had appeared after that check.
        words = [program("cw-init"), "run", "--ready=1", f"--status={status}", f"--stdout={log}", "echo"]
        assert "stdin or log" in subprocess.check_output(words, text=True)


def test_the_status_follows_only_roots_links(tmp_path: Path, secret: Path) -> None:
    users_link(tmp_path / "home/.status.tmp", secret)
    (tmp_path / "roots").symlink_to("home")
    log, status = tmp_path / "roots/log", tmp_path / "roots/status"
    launched = launch.launch_job(
        ["/bin/sleep", "600"], environment={}, folder=tmp_path, log=log, status=status
    )
    os.kill(launched.init, signal.SIGTERM)
    eventually("it has ended", status.exists)
    assert not status.is_symlink()


SWAPS = """
import os, sys
fd = os.open("a", os.O_RDONLY | os.O_CREAT); os.mkdir("away"); os.link("a", "away/a"); os.unlink("a")
print(flush=True); input()
os.dup2(os.open("secret", os.O_PATH), fd)
print(flush=True); input()
"""


def test_a_swapped_descriptor_is_not_copied(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    home, images = engine.folder / "home", engine.folder / "images"
    home.mkdir()
    images.mkdir()
    os.chown(home, NOBODY, NOBODY)
    (home / "secret").touch(mode=0o600)
    job = engine.other_process([*AS_USER, PYTHON, "-Ic", SWAPS], cwd=home, stdin=-1, stdout=-1, bufsize=0)
    swapped = []

    def swap(*_: object) -> None:
        assert job.stdin and job.stdout
        job.stdin.write(b"\n")
        swapped.append(job.stdout.readline())

    assert job.stdout and job.stdout.readline()
    monkeypatch.setattr(linked_files, "other_name", swap)  # called between the look and the copy
    linked_files.prepare(images, tree.find(job.pid).members)
    assert swapped == [b"\n"]
    assert not list(images.glob("ghost-*"))
