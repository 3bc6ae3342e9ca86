"""Logs leave room for records and for other users' logs, and ended jobs can be removed."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.jobs.logs import read_log
from cw_snapshot.snapshot.process import launch
from tests.support.engine import Engine, eventually
from tests.support.users import Users, trail

pytestmark = pytest.mark.root

DISK = 16 << 20
NOTICE = re.compile(rb"cw-snapshot: (\d+) bytes of output were dropped here.*\n")
NOISY = """exec 4>&1 5<>/dev/stdout >/dev/null 2>&1
while :; do
    until [ -e "$0" ]; do sleep 0.05; done; rm "$0"
    (seq 3000000 >&5 && echo done >>/dev/stdout) >&4 || exit 1
done"""
"""Prints 22 MB whenever a file appears. As under wandb, its log is not its stdout any more. It has also
opened it for reading and writing, as Go's os.Create does."""


@pytest.fixture
def small(engine: Engine) -> Iterator[Path]:
    engine.state.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK},mode=700", "none", engine.state], check=True)
    try:
        yield engine.state
    finally:
        for view in engine.store.all():
            if view.runs:
                engine.stop(view.record.id)
        subprocess.run(["umount", "-l", engine.state], check=True)


def printed(state: Path, job: str, script: str) -> Path:
    """The log of a job of nobody's that has run this script with success."""
    own = state / "jobs" / job / "0"
    own.mkdir(parents=True, exist_ok=True)
    log, status = own / "output.log", own / "status.json"
    status.unlink(missing_ok=True)
    user = launch.find_user("nobody")
    launch.launch_job(
        ["sh", "-c", script], environment={}, folder=Path("/"), log=log, status=status, user=user
    )
    eventually("it has ended", status.exists)
    assert '"exit_code": 0' in status.read_text()
    return log


@pytest.mark.slow
def test_two_users_on_a_small_disk(engine: Engine, small: Path) -> None:
    users, go = Users(engine), Path(f"/var/tmp/cw-test-{os.getpid()}/go")
    go.parent.mkdir(exist_ok=True)
    go.parent.chmod(0o777)
    log = small / "jobs/nobody.noisy/0/output.log"

    def flood() -> None:
        before = read_log(engine.store, "nobody.noisy", 0, 0).offset
        go.touch()
        eventually(
            "it has printed",
            lambda: read_log(engine.store, "nobody.noisy", 0, 0).offset > before + (20 << 20),
        )
        eventually("its last line is kept", lambda: log.read_bytes().endswith(b"\n3000000\ndone\n"))
        assert log.stat().st_size < DISK // 3 and log.read_bytes().startswith(b"1\n2\n")
        assert NOTICE.match(read_log(engine.store, "nobody.noisy", before + (10 << 20), None).data)

    try:
        users.ok("run", "--job-id", "nobody.noisy", "--", "sh", "-c", NOISY, go)
        flood()
        users.ok("run", "--job-id", "daemon.train", "--", "sh", "-c", "seq 200000; sleep 600", user="daemon")
        users.ok("take", "daemon.train", "--stop", user="daemon")
        assert len((small / "jobs/daemon.train/0/output.log").read_text().split()) == 200000
        users.ok("take", "nobody.noisy", "--stop")
        users.ok("restore", "latest:nobody.noisy")
        flood()
    finally:
        shutil.rmtree(go.parent)
    assert users.ok("logs", "nobody.noisy", "--json").json["output"] == log.read_text()

    assert users.run("rm-job", "nobody.noisy").code == 3
    engine.stop("nobody.noisy")
    assert users.run("rm-job", "nobody.noisy", user="daemon").code == 6
    assert users.ok("rm-job", "nobody.noisy", "--json").json["jobs"] == ["nobody.noisy"]
    assert not log.parents[1].exists() and len(engine.snapshots()) == 2
    last = trail(small)[-1]
    assert (last["action"], last["job"], last["who"]["user"]) == ("remove", "nobody.noisy", "nobody")
    users.ok("restore", "latest:nobody.noisy")
    assert log.stat().st_uid == launch.find_user("nobody").uid


def test_every_byte_is_kept_or_counted_and_an_owners_jobs_share_their_room(small: Path) -> None:
    whole = subprocess.check_output(["seq", "1000000"])
    logs = [printed(small, f"job{number}", "seq 1000000") for number in range(8)]
    for log in logs:
        head, dropped, tail = NOTICE.split(log.read_bytes())
        assert whole.startswith(head) and whole.endswith(b"\n" + tail) and tail
        assert len(head) + int(dropped) + len(tail) == len(whole)
    assert sum(log.stat().st_size for log in logs) < DISK // 3
    logs[0].unlink()
    assert printed(small, "later", "seq 200000").read_bytes().count(b"\n") == 200000


def test_a_disk_that_something_else_has_filled(engine: Engine, small: Path) -> None:
    go = engine.folder / "go"
    script = f"until [ -e {go} ]; do sleep 0.05; done; seq 1000000 && echo alive && sleep 600"
    engine.job("job", ["sh", "-c", script])
    with suppress(OSError), (small / "other").open("wb") as other:
        other.write(bytes(DISK))
    go.touch()
    log = small / "jobs/job/0/output.log"
    eventually("it goes on", lambda: log.read_bytes().endswith(b"\nalive\n"))
    assert NOTICE.search(log.read_bytes())
    assert "rm-job" in engine.run("take", "job").err
    (small / "other").unlink()
