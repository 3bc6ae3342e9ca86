"""criu binds the sockets and recreates the deleted files of a user's job as that user."""

from __future__ import annotations

import json
import os
import pwd
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.session import CriuSession
from cw_snapshot.snapshot.kernel.deleted_names import original_path
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.criu_variants import Variant, criu_of
from tests.support.daemons import ask, collector, command
from tests.support.engine import Engine, eventually
from tests.support.mover import Job, Move
from tests.support.open_files import open_files
from tests.support.users import PYTHON, Users

pytestmark = pytest.mark.root

ALICE, BOB = (pwd.getpwnam(name) for name in ("nobody", "daemon"))
HOLDS = """import os, socket, sys, time
os.chdir(sys.argv[1])
def deleted(name, flags):
    held = os.open(name, flags, 0o400)
    (os.rmdir if os.path.isdir(name) else os.unlink)(name)
    return held
def pair(name):
    ends = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    ends[0].bind(name); ends[1].connect(name)
    return ends
os.mkfifo("files/fifo"); os.mkdir("files/folder")
file, fifo = deleted("files/file", os.O_RDWR | os.O_CREAT), deleted("files/fifo", os.O_RDWR)
folder, roots, memory = deleted("files/folder", 0), os.open("../of-root", 0), os.memfd_create("m")
os.write(file, b"kept")
pairs = [pair(sys.argv[1] + "/sockets/whole"), pair("sockets/relative"), pair("sockets/gone")]
os.unlink("sockets/gone")
while True:
    os.write(fifo, b"f")
    heard = [client.send(b"s") and server.recv(1) for server, client in pairs]
    print(b"".join([os.pread(file, 4, 0), os.pread(roots, 4, 0), os.read(fifo, 1), *heard]), flush=True)
    time.sleep(0.02)"""


@pytest.fixture
def top() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as made:
        (top := Path(made)).chmod(0o755)
        for name in ("project", "project/files", "project/sockets"):
            (top / name).mkdir()
            give(top / name, ALICE)
        yield top


@pytest.fixture
def project(top: Path, engine: Engine) -> Path:
    """The folder of a job of Alice's that has been taken. It also holds a file that root has deleted."""
    (top / "of-root").write_text("root")
    engine.job("job", [PYTHON, "-c", HOLDS, top / "project"], "--user", ALICE.pw_name, cwd=Path("/"))
    engine.wait_lines("job", 1)
    (top / "of-root").unlink()
    engine.take("job", "--stop", "--max-pause", "60s")
    eventually("it has ended", lambda: not engine.running())
    return top / "project"


def give(path: Path, user: pwd.struct_passwd) -> None:
    os.chown(path, user.pw_uid, user.pw_gid)


def changed(*folders: Path) -> list[int]:
    return [folder.stat().st_mtime_ns for folder in folders]


def works(engine: Engine) -> None:
    assert engine.wait_lines("job", 3)[-2] == "b'keptrootfsss'"


def restore_after(change: Callable[[], None], engine: Engine) -> None:
    """As root; `change` comes after our last check, as criu begins."""
    request = CriuSession.request

    def change_first(*arguments: Any) -> None:
        change()
        request(*arguments)

    repository, site = Repository.open(engine.repository), LocalExecutor(engine.store, Settings(engine.state))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CriuSession, "request", change_first)
        restore(RestoreRequest(repository.find("latest:job")), site, repository, NoProgress())


@pytest.mark.slow
@pytest.mark.every_criu("criu4.2")
def test_a_user_restores_them_in_any_folder_of_theirs(engine: Engine, project: Path) -> None:
    before = changed(project.parent)
    Users(engine).ok("restore", "latest:job")
    works(engine)
    assert {path.name: path.stat().st_uid for path in project.glob("*/*")} == dict.fromkeys(
        ("whole", "relative"), ALICE.pw_uid
    )
    held = {original_path(name) for name in open_files(engine.root("job")) if name.endswith(" (deleted)")}
    assert {f"{project}/files/{name}" for name in ("file", "fifo", "folder")} <= held
    assert changed(project.parent) == before, "root's deleted file came back elsewhere"
    assert not list(engine.state.rglob("cw-deleted.*"))

    engine.take("job", "--stop", "--max-pause", "60s")
    eventually("it has ended", lambda: not engine.running())
    project.symlink_to(project.rename(project.with_name("mounted-elsewhere")))
    engine.restore("latest:job")
    works(engine)


@pytest.mark.slow
def test_a_group_that_the_owner_has_left(engine: Engine, top: Path) -> None:
    ids = [f"--reuid={ALICE.pw_uid}", f"--regid={BOB.pw_gid}", "--clear-groups"]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    job = engine.other_process(["setpriv", *ids, *command(top)], cwd="/", **streams)
    code = """door = socket.socket(socket.AF_UNIX); door.bind("project/door"); os.chmod("project/door", 0o770)
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); log.connect("log")
log.send(b"line")"""
    with collector(top / "log", 0o660):
        give(top / "log", BOB)
        assert ask(top, code) == 4
        give(top / "project", BOB)
        taken = engine.ok("take", "--pid", str(job.pid), "job", "--max-pause", "60s")
        assert f"may not create anything in {top}/project" in taken.err
        engine.end_others()
        give(top / "project", ALICE)
        assert "log can't be reached (Permission denied)" in str(engine.restore("latest:job"))
    door = (top / "project/door").stat()
    assert (door.st_gid, door.st_mode & 0o777) == (ALICE.pw_gid, 0o700)


def test_a_move_binds_as_the_owner(top: Path, criu_variant: Variant) -> None:
    project, sockets = top / "project", top / "project/sockets/whole"
    code = f"import socket, time; s = socket.socket(1); s.bind('{sockets}'); s.listen(); time.sleep(600)"
    user = ["setpriv", f"--reuid={ALICE.pw_uid}", f"--regid={ALICE.pw_gid}", "--clear-groups"]
    with ExitStack() as cleanup:
        job = Job(project, [*user, PYTHON, "-c", code], criu_of(criu_variant), cleanup)
        before = eventually("it listens", lambda: sockets.exists() and sockets.stat().st_ino)
        move = Move(job)
        move.ahead()
        move.skeleton()
        old, new = move.park()
        assert PausedTree.from_json(json.loads(json.dumps(new.to_json()))) == new
        assert sockets.with_name("whole.cw-arriving").stat().st_uid == ALICE.pw_uid
        assert sockets.stat().st_ino == before
        move.settle(new, old)
        assert sockets.stat().st_uid == ALICE.pw_uid and not list(project.rglob("*.cw-arriving"))
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(sockets))


@pytest.mark.slow
def test_root_makes_nothing_where_the_owner_could_not(engine: Engine, project: Path) -> None:
    files, sockets = project / "files", project / "sockets"
    for folder in (files, sockets):
        before = changed(folder)
        with pytest.raises(CwError, match=r"Permission denied|Address already in use"):
            restore_after(lambda: give(folder, BOB), engine)  # noqa: B023
        assert changed(folder) == before
        give(folder, ALICE)

    (sockets / "whole").unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as bobs:

        def replace_with_bobs() -> None:
            os.chown(sockets, 0, 0)
            sockets.chmod(0o1777)
            bobs.bind(str(sockets / "whole"))
            give(sockets / "whole", BOB)

        with pytest.raises(CwError, match="Address already in use"):
            restore_after(replace_with_bobs, engine)
    assert (sockets / "whole").stat().st_uid == BOB.pw_uid
    (sockets / "whole").unlink()

    sockets.chmod(0o755)
    done = engine.run("restore", "latest:job", "--plan")
    assert done.code == 3 and f"uid {ALICE.pw_uid} may not create anything in {sockets}" in done.err
    engine.ok("repo", "export", "latest:job", engine.folder / "plain")
    (script,) = engine.folder.glob("plain/*/restore.sh")

    def exported() -> str:
        environment = {**os.environ, "CRIU": "true"}
        return subprocess.run([script], env=environment, capture_output=True, text=True, check=False).stderr

    assert f"uid {ALICE.pw_uid} may not open (test -w): {sockets}/" in exported()
    give(sockets, ALICE)
    assert exported() == ""

    give(files, BOB)
    before = changed(files)
    restore_after(lambda: None, engine)
    works(engine)
    assert changed(files) == before, "deleted files don't need their folder"
