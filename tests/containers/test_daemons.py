"""A container's job and the node's daemons, whose sockets and caches come in through volumes."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot.runtimes import lookup
from tests.support.containers.entering import WAITS, into, start
from tests.support.daemons import ask, collector
from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.fixture
def folder() -> Iterator[Path]:
    """One that a sandbox can mount at the same path."""
    with tempfile.TemporaryDirectory(dir="/tmp") as made:
        yield Path(made)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["podman", "bubblewrap"])
def test_sockets_and_caches(engine: Engine, folder: Path, kind: str, request: pytest.FixtureRequest) -> None:
    runtime = request.getfixturevalue(kind)
    folder.chmod(0o777)
    lib = runtime.folder / "lib"  # not in the job's own folder, where a deleted file refuses the restore
    (lib / "sss/mc").mkdir(parents=True)
    (lib / "sss/mc/passwd").write_bytes(b"x" * 8192)
    volumes = f"{folder}:{folder}", f"{lib}:/var/lib:ro"
    session = ["setsid", "-w"] if kind == "bubblewrap" else []
    old = start(runtime, [*session, "python3", "/jobs/evaluator.py", str(folder)], *volumes)
    code = """line = socket.socket(socket.AF_UNIX); line.connect("daemon")
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); log.connect("log")
cache = mmap.mmap(os.open("/var/lib/sss/mc/passwd", os.O_RDONLY), 0, prot=mmap.PROT_READ)
cache[:1]"""
    with (
        socket.create_server(str(folder / "daemon"), family=socket.AF_UNIX) as server,
        collector(folder / "log"),
    ):
        (folder / "daemon").chmod(0o666)
        assert ask(folder, code) == b"x"
        with server.accept()[0]:
            engine.ok("take", "--pid", str(lookup.job_root(lookup.of_pid(old.pid))), "job")
    old.remove()
    (lib / "sss/mc/passwd").unlink()
    with collector(folder / "log") as log:
        engine.ok(*into(start(runtime, WAITS, *volumes)))
        assert ask(folder, "line.recv(1)") == "ConnectionResetError"
        assert ask(folder, "log.send(b'line'), cache[:1]") == (4, b"\0")
        assert log.recv(9) == b"line"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["podman", "bubblewrap"])
def test_sockets_and_deleted_files_are_made_as_its_user(
    engine: Engine, folder: Path, kind: str, request: pytest.FixtureRequest
) -> None:
    runtime, volume = request.getfixturevalue(kind), f"{folder}:{folder}"
    folder.chmod(0o777)
    for name, uid in (("own", 1000), ("roots", 0)):
        (folder / name).mkdir()
        os.chown(folder / name, uid, uid)
    (folder / "roots/data").write_text("data")
    session = ["setsid", "-w"] if kind == "bubblewrap" else []
    old = start(runtime, [*session, "python3", "/jobs/evaluator.py", str(folder)], volume, user=1000)
    code = """door = socket.socket(socket.AF_UNIX); door.bind("own/door"); door.listen()
data, gone = os.open("roots/data", 0), socket.socket(socket.AF_UNIX)
gone.bind("own/gone"); os.unlink("own/gone")
os.getuid()"""
    assert ask(folder, code) == 1000
    (folder / "roots/data").unlink()
    engine.ok("take", "--pid", str(lookup.job_root(lookup.of_pid(old.pid))), "job")
    old.remove()
    new, before = start(runtime, WAITS, volume, user=1000), (folder / "roots").stat().st_mtime_ns
    os.chown(folder / "own", 0, 0)
    assert "uid 1000 may not create anything in" in engine.run(*into(new)).err
    os.chown(folder / "own", 1000, 1000)
    engine.ok(*into(new))
    assert ask(folder, "os.pread(data, 4, 0), socket.socket(1).connect_ex('own/door')") == (b"data", 0)
    assert (folder / "roots").stat().st_mtime_ns == before
