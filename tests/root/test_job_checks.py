"""A running job learns that it can't be taken, before anybody tries."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.jobs.job_output import write_to_stderr
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight.running import CheckHistory
from tests.support import job_checks, real_nccl
from tests.support.engine import Engine, alive, eventually
from tests.support.fake_nccl.harness import JOB, NcclJob, nccl_job
from tests.support.job_checks import OFTEN, TOGGLING, TRACED, WITHDRAWN, processes, toggle, wait_for_checks
from tests.support.root.gpu_sharing import SharingJob
from tests.support.users import Users

pytestmark = pytest.mark.root


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        yield made


def shown(engine: Engine, name: str) -> list[str]:
    return [finding.code for finding in running_findings.of_tree(engine.store.find(name).record)]


def told(lines: list[str]) -> list[str]:
    return [line for line in lines if line.startswith("cw-snapshot: ")]


@pytest.mark.slow
def test_an_obstacle_is_told_and_withdrawn(engine: Engine, tmp_path: Path) -> None:
    engine.ok("run", "--job-id", "odd", "--", *TOGGLING, env=engine.environment | OFTEN)
    eventually("it is ready", lambda: engine.log("odd"))
    toggle(engine.root("odd"))
    assert eventually("it is shown", lambda: shown(engine, "odd")) == ["traced"]
    (line,) = eventually("it is logged", lambda: told(engine.log("odd")))
    assert line.startswith(f"cw-snapshot: warning: job odd {TRACED} [pid ")
    assert "(<b>?[31m)" in line and line.endswith("; fix: detach the debugger or tracer before the take")
    assert line.removeprefix("cw-snapshot: ") in engine.ok("ps").err
    (listed,) = engine.ok("ps", "--json").json["jobs"]
    assert [(one["code"], one["severity"]) for one in listed["running_findings"]] == [("traced", "refusal")]
    engine.ok("status-page", "--output", page := tmp_path / "page.html")
    assert "be taken: a debugger" in page.read_text() and "(&lt;b&gt;" in page.read_text()

    toggle(engine.root("odd"))
    eventually("it is withdrawn", lambda: not shown(engine, "odd"))
    eventually(
        "that is logged", lambda: told(engine.log("odd")) == [line, f"cw-snapshot: job odd: {WITHDRAWN}"]
    )
    engine.stop("odd")
    job_checks.assert_none_left(tmp_path)


def test_only_gpu_jobs_are_checked_unasked(job: NcclJob, tmp_path: Path) -> None:
    engine = job.engine
    del engine.environment["CWSNAP_FIRST_CHECK_S"]
    engine.job("cpu", ["sleep", "600"])
    assert processes("watcher", tmp_path) == []
    engine.job("gpu", ["sleep", "600"], "--gpu")
    (first,) = processes("watcher", tmp_path)
    engine.ok("take", "gpu", "--gpu", "--stop")
    eventually("its watcher ends", lambda: not alive(first))
    engine.restore("latest:gpu")
    assert len(processes("watcher", tmp_path)) == 1


@pytest.mark.slow
def test_a_check_that_hangs_gives_way_to_a_take(job: NcclJob, tmp_path: Path) -> None:
    job.engine.environment |= OFTEN
    job.start("dp", 2)
    wait_for_checks(2, tmp_path)

    smi, asked = job.driver_faults.with_name("nvidia-smi"), tmp_path / "asked"
    hang = f"if grep -q checks.check /proc/$PPID/cmdline; then echo $$ > {asked}; exec sleep 600; fi\n"
    smi.write_text(smi.read_text().replace("\n", f"\n{hang}", 1))
    hung = int(eventually("a check hangs", lambda: asked.exists() and asked.read_text()))
    job.take()
    assert not alive(hung)
    assert (told(job.log()), shown(job.engine, JOB)) == ([], []), "a healthy job gets no message"
    job.engine.stop(JOB)
    job_checks.assert_none_left(tmp_path)


@pytest.mark.slow
def test_checks_beside_takes_restores_and_suspensions(job: NcclJob, tmp_path: Path) -> None:
    job.engine.environment |= OFTEN
    job.start("dp", 2)
    for _ in range(5):
        job.take()
    job.restore()
    wait_for_checks(2, tmp_path)
    os.kill(rank := job.rank(1), signal.SIGSTOP)
    wait_for_checks(3, tmp_path)
    os.kill(rank, signal.SIGCONT)
    assert running_findings.read_history(job.engine.store.running(JOB)) == CheckHistory()
    job.take()
    assert told(job.log()) == []
    job.ends_well()
    job_checks.assert_none_left(tmp_path)


@real_nccl.needed
def test_shared_gpu_memory_is_told_with_its_switch(job: NcclJob) -> None:
    job.engine.environment |= OFTEN
    sharing = SharingJob(job, "--gpu")
    sharing.order("import dlsym")
    (line,) = eventually("it is logged", lambda: told(job.log()))
    assert "IS NOT PROTECTED" in line and "--tp-comm-overlap" in line
    sharing.trains()


@pytest.mark.slow
def test_what_nccl_reports_is_told(job: NcclJob) -> None:
    job.engine.environment |= OFTEN
    job.use_stand_in()
    job.start("window", 2)
    (line,) = eventually("it is logged", lambda: told(job.log()))
    assert "IS NOT PROTECTED" in line and "ncclCommWindowRegister" in line
    job.trains()


@pytest.mark.slow
def test_a_check_that_fails_has_not_passed(job: NcclJob) -> None:
    job.engine.environment |= OFTEN
    job.start("dp", 2)
    job.driver_faults.with_name("nvidia-smi").write_text("#!/bin/sh\nexit 9\n")
    (line,) = eventually("it is logged", lambda: told(job.log()))
    assert "nvidia-smi" in line


@pytest.mark.slow
def test_the_job_of_an_ordinary_user(engine: Engine) -> None:
    users, often = Users(engine), ("env", *map("=".join, OFTEN.items()))
    users.ok("run", "--job-id", "nobody.odd", "--", *TOGGLING, around=often)
    eventually("it is ready", lambda: engine.log("nobody.odd"))
    toggle(engine.root("nobody.odd"))
    eventually("it is shown", lambda: shown(engine, "nobody.odd"))
    assert TRACED in users.ok("ps").err
    assert TRACED in users.ok("logs", "nobody.odd").out
    assert TRACED not in users.ok("ps", user="daemon").err


@pytest.mark.parametrize(("mode", "written"), [("ab", b"line\n"), ("rb", b"")])
def test_a_containers_stderr_is_written_only_as_it_could(
    engine: Engine, tmp_path: Path, mode: str, written: bytes
) -> None:
    (path := tmp_path / "stderr").touch()
    path.chmod(0o4755)  # root's write would keep the set-user-ID bit
    with path.open(mode) as file:
        pid = engine.other_process(["sleep", "600"], stderr=file, user=65534, group=65534).pid
    started = procfs.read_stat(pid).starttime
    write_to_stderr(pid, started + 1, [b"to another process\n"])
    if written:
        write_to_stderr(pid, started, [b"line\n"])
        assert not path.stat().st_mode & 0o4000
    else:
        with pytest.raises(OSError, match="Bad file descriptor"):
            write_to_stderr(pid, started, [b"line\n"])
    assert path.read_bytes() == written
