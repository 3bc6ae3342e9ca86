"""The Python API, on real jobs."""

from __future__ import annotations

import os
import pickle
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path

import pytest

import cw_snapshot as cw
from cw_snapshot.cli.manual.known_names import NameKind, known_names
from cw_snapshot.coordinator.records.operation_records import operations_by_age, read_record
from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.fixture
def where(engine: Engine) -> cw.Options:
    return {"state_dir": engine.state, "repository": engine.repository}


def test_the_import_is_lazy_and_every_name_is_documented() -> None:
    script = "import sys; before = set(sys.modules); import cw_snapshot; print(*set(sys.modules) - before)"
    imported = subprocess.check_output([sys.executable, "-I", "-c", script], text=True).split()
    assert [name for name in imported if name.partition(".")[0] not in sys.stdlib_module_names] == [
        "cw_snapshot"
    ]
    assert Path(cw.__file__).with_name("py.typed").exists()
    manual = "".join(page.read_text() for page in Path(__file__).parents[2].glob("docs/reference/python*.md"))
    assert all(getattr(cw, name).__doc__ and f"`{name}" in manual for name in cw.__all__)


def test_a_program_that_has_imported_another_version_is_refused(
    engine: Engine, where: cw.Options, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as imported:
        imported.setattr("cw_snapshot._calls._VERSION", "0.0.1")
        with pytest.raises(cw.CwError, match=r"imported cw-snapshot 0\.0\.1") as raised:
            cw.run(["sleep", "600"], job_id="job", **where)
    assert raised.value.code == "version-differs"
    assert cw.jobs(**where) == []


@pytest.mark.quick("api")
def test_take_and_restore(engine: Engine, where: cw.Options) -> None:
    engine.counter()
    assert cw.snapshots("counter", **where) == []
    with ThreadPoolExecutor() as pool:
        taking = pool.submit(
            cw.take, "counter", name="best", stop=True, max_pause=timedelta(minutes=1), **where
        )
    taken = taking.result()
    assert isinstance(taken, cw.TakeReport)
    assert taken.stopped_job and taken.pages["stored_bytes"] and taken.processes and taken.durable_seconds
    (found,) = cw.snapshots(**where)
    assert (found.snapshot, found.name, found.created.utcoffset()) == (taken.snapshot, "best", timedelta())
    assert "best" in known_names(NameKind.SNAPSHOT, where)
    assert cw.restore(found, files="rewind", **where).incarnation == 1
    engine.wait_lines("counter", 2)
    (job,) = cw.jobs(**where)
    assert (job.id, job.state, job.restored_from) == ("counter", "running", taken.snapshot)
    assert cw.snapshots(job, **where) == [found]


def test_warnings_are_not_printed() -> None:
    script = "from cw_snapshot import take; import logging; logging.getLogger('cw_snapshot').warning('x')"
    assert not subprocess.check_output([sys.executable, "-c", script], stderr=subprocess.STDOUT)


def test_errors_are_those_of_the_commands(where: cw.Options) -> None:
    with pytest.raises(cw.SnapshotNotFoundError, match="--help") as missing:
        cw.restore("--help", **where)
    assert str(pickle.loads(pickle.dumps(missing.value))) == str(missing.value)  # noqa: S301
    with pytest.raises(cw.CwError, match="--pid") as wrong:
        cw.take(pid=0, **where)
    assert wrong.value.exit_code is cw.ExitCode.USAGE
    with pytest.raises(TypeError, match="'repo'"):
        cw.jobs(repo="x", **where)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "exit_code"), [(signal.SIGTERM, 4), (signal.SIGKILL, 1)])
def test_signals_for_the_operation_spare_the_caller(
    engine: Engine, where: cw.Options, number: int, exit_code: int
) -> None:
    """`abort` sends SIGTERM to the process in the record."""
    engine.counter()

    def take() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # as the threads of servers do
        cw.take("counter", **where)

    with ThreadPoolExecutor() as pool:
        taking = pool.submit(take)
        while not (
            records := [record for record in map(read_record, operations_by_age(engine.state)) if record]
        ):
            assert not wait([taking], 0.001).done, taking.exception()
        assert records[0]["command"]["pid"] != os.getpid()
        os.kill(records[0]["command"]["pid"], number)
    assert taking.exception().exit_code == exit_code
    engine.wait_lines("counter", 2)


@pytest.mark.slow
def test_an_interrupt_of_the_caller_ends_the_call(engine: Engine) -> None:
    os.mkfifo(key := engine.folder / "key", 0o600)
    script = "import cw_snapshot, signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    script += f"cw_snapshot.snapshots(key_file={str(key)!r})"
    with (
        subprocess.Popen([sys.executable, "-c", script], env=engine.environment) as caller,
        key.open("wb", 0) as held,
    ):
        caller.send_signal(signal.SIGINT)
        assert caller.wait() == -signal.SIGINT
        with pytest.raises(BrokenPipeError):  # the process that read the key is gone
            held.write(b"x")
