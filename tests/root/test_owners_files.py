"""A restore opens, creates and changes only what the job's owner could now. `nobody` owns the job, and
`daemon` the folder that they share."""

from __future__ import annotations

import os
import pwd
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.access import access_modes
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.process import launch
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.engine import COMMAND, COUNTER, Engine, eventually
from tests.support.users import PYTHON

pytestmark = pytest.mark.root

HOLDS = """
import ctypes, mmap, os
log, data, read = open('team.log', 'a+b', 0), open('data', 'r+b', 0), open('sub/read')
with open('mapped', 'r+b') as file:
    libc = ctypes.CDLL(None)
    libc.mmap(None, 4096, 3, mmap.MAP_SHARED, file.fileno(), 0)
fifo, folder = os.open('fifo', os.O_RDWR), os.open('listed', os.O_RDONLY)
assert libc.inotify_add_watch(libc.inotify_init(), b'watched', 0x100) == 1
own, tail = open('drop/own', 'w'), open('drop/tail', 'w')
os.chdir('work')
"""
SHARED = """
umask 0; mkdir sub listed watched work drop; mkfifo fifo
for name in team.log data mapped sub/read; do echo shared > $name; done
"""


@pytest.fixture
def team() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="cw-owners-", dir="/var/tmp") as made:
        Path(made).chmod(0o755)
        os.chown(made, pwd.getpwnam("daemon").pw_uid, -1)
        shell("daemon", Path(made), SHARED)
        yield Path(made)


def shell(user: str, folder: Path, line: str) -> None:
    group = pwd.getpwnam(user).pw_gid
    subprocess.run(["sh", "-ec", line], cwd=folder, user=user, group=group, extra_groups=[], check=True)


def start(engine: Engine, folder: Path, code: str) -> None:
    engine.job("job", [PYTHON, "-Sc", f"{code}\n{COUNTER}"], "--user", "nobody", cwd=folder)
    eventually("it runs", lambda: engine.log("job"))


def refusal(engine: Engine, files: FilePolicy = FilePolicy.KEEP, to: Path | None = None) -> str:
    repository = Repository.open(engine.repository)
    request = RestoreRequest(repository.find("latest:job"), files, to)
    site = LocalExecutor(engine.store, load_settings(engine.environment, {}))
    with pytest.raises(CwError) as caught:
        restore(request, site, repository, NoProgress())
    assert caught.value.exit_code == 3 and not engine.running(), caught.value
    return "\n".join(caught.value.evidence)


def state(folder: Path) -> dict[Path, object]:
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in folder.rglob("*")}


@pytest.mark.slow
def test_what_another_user_has_closed(engine: Engine, team: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start(engine, team, HOLDS)
    assert "may not open" not in str(engine.take("job", "--stop"))
    shell("nobody", team, "rm drop/own; echo later > drop/tail")
    shell("daemon", team, "chmod 644 team.log data mapped fifo; chmod 700 sub work; chmod 711 listed watched")
    shell("daemon", team, "chmod 755 drop")
    before = state(team)
    plan = engine.run("restore", "latest:job", "--plan", "--files", "keep", "--json").json["evidence"]
    names = ["team.log", "data", "mapped", "fifo", "sub/read", "work", "listed", "watched", "drop/own"]
    for lines, more in ((plan, []), (refusal(engine, FilePolicy.REWIND).splitlines(), ["drop/tail"])):
        denied = {line.partition(":")[0] for line in lines if "uid 65534 may not" in line}
        assert denied == {f"{team}/{name}" for name in names + more}
    told = refusal(engine, FilePolicy.REDIRECT, team / "sub")
    assert f"data: uid 65534 may not create anything in {team}/sub" in told
    engine.ok("repo", "export", "latest:job", engine.folder / "plain")
    (script,) = engine.folder.glob("plain/*/restore.sh")
    done = subprocess.run([script], env={**os.environ, "CRIU": "true"}, capture_output=True, check=False)
    assert done.returncode == 1 and b"uid 65534 may not open (test -r)" in done.stderr, done.stderr
    assert state(team) == before

    # As for a snapshot of an earlier release, whose metadata has only the regular files.
    with monkeypatch.context() as patch:
        patch.setattr(access_modes, "KEY", "absent")
        shell("daemon", team, "chmod 666 team.log data mapped; chmod 777 sub drop")
        assert f"{team}/fifo: uid 65534 may not open it" in refusal(engine)
        assert not (team / "drop/own").exists()

    # Between the last check of the names and criu's start.
    opening = "chmod 666 team.log data mapped fifo; chmod 777 . sub work listed watched drop"
    start_restorer, lines = launch.start_restorer, engine.log("job")
    for name, swap in {
        "team.log": "rm team.log; umask 77; echo private > team.log",
        "watched": "mv watched old; mkdir -m 700 watched",
    }.items():
        shell("daemon", team, opening)

        def swapped_first(*words, swap=swap, **named):
            shell("daemon", team, swap)
            return start_restorer(*words, **named)

        monkeypatch.setattr(launch, "start_restorer", swapped_first)
        assert f"{team}/{name}: uid 65534 may not open it" in refusal(engine)
    assert engine.log("job") == lines and (team / "team.log").read_text() == "private\n"

    shell("daemon", team, opening)
    shell("nobody", team, "echo later >> data")
    engine.restore("latest:job", "--files", "rewind")
    engine.wait_lines("job", 1)
    (tail,) = team.rglob("*data.cw-*")
    assert (tail.owner(), tail.read_text(), (team / "drop/own").owner()) == ("nobody", "later\n", "nobody")


@pytest.mark.slow
def test_what_a_healthy_job_could_not_open_again(engine: Engine, team: Path) -> None:
    """Its input and working folder are root's, its program may only be executed, and its files are closed."""
    (secret := engine.folder / "input").write_text("root's\n")
    secret.chmod(0o600)
    (team / "roots").mkdir(mode=0o700)
    (program := team / "python").write_bytes(Path(PYTHON).read_bytes())
    program.chmod(0o711)
    code = f"import os; fds = [os.open('{team}/drop/%d' % m, os.O_RDWR | os.O_CREAT, m) for m in (0, 0o400)]"
    code += f"; log = open('{team}/team.log', 'a')"
    with secret.open() as given:
        words = [COMMAND, "run", "--job-id", "job", "--user", "nobody", "--", program, "-Sc"]
        how = {"stdin": given, "cwd": team / "roots", "env": engine.environment}
        subprocess.run([*words, f"{code}\n{COUNTER}"], check=True, capture_output=True, **how)
    eventually("it runs", lambda: engine.log("job"))
    assert "may not open" not in str(engine.take("job", "--stop"))
    (team / "drop/0").write_text("later")
    engine.restore("latest:job", "--files", "rewind")
    engine.wait_lines("job", 1)
    assert (team / "drop/0").read_text() == ""

    shell("daemon", team, "chmod 600 team.log")
    for told in (str(engine.plan("job")), str(engine.take("job", "--stop"))):
        assert told.count("may not open it") == 1 and f"{team}/team.log: uid 65534 may not" in told, told
    assert f"{team}/team.log" in refusal(engine)
    engine.restore("latest:job", "--trust")
    engine.wait_lines("job", 1)
