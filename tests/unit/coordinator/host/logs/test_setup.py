"""What reaches stderr and the log files, and what never does."""

from __future__ import annotations

import asyncio
import io
import logging
import re
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.open_repository import read_passphrase
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.handler import LARGEST_STDERR
from cw_snapshot.coordinator.host.logs.lines import LONGEST_LINE
from cw_snapshot.coordinator.host.logs.setup import log_variables, set_up_logging
from cw_snapshot.coordinator.host.unexpected_errors import log_failure_of_task, log_unexpected
from cw_snapshot.coordinator.protocol.wire.remote_errors import error_document
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.errors import UsageError

_log = logging.getLogger("cw_snapshot.test")
Capture = pytest.CaptureFixture[str]


def stored(state: Path, name: str = "all.log") -> str:
    path = state / "logs" / name
    return path.read_text() if path.exists() else ""


def fail(error: BaseException) -> None:
    raise error


def raised(error: Exception) -> Exception:
    with suppress(Exception):
        fail(error)
    return error


@pytest.fixture
def state(tmp_path: Path) -> Path:
    set_up_logging("agent", "warning", tmp_path)
    return tmp_path


def test_by_default_only_warnings_are_printed_and_as_they_are(state: Path, capsys: Capture) -> None:
    _log.info("a decision")
    error_document(raised(UsageError(what="foreseen")))
    assert not list(state.iterdir())
    _log.warning("warning: the disk is slow")
    assert capsys.readouterr() == ("", "warning: the disk is slow\n")
    assert not stored(state, "errors.log")


def test_an_error_document_leaves_one_traceback_that_only_root_reads(state: Path, capsys: Capture) -> None:
    error = raised(ValueError("seven"))
    error.__cause__ = raised(KeyError("the cause"))
    assert error_document(error) == error_document(error)
    text = stored(state, "errors.log")
    assert text == stored(state) == capsys.readouterr().err
    assert re.findall(r"(?m)^  (\w+Error): ", text) == ["KeyError", "ValueError"]
    assert re.search(r'test_setup.py", line \d+, in fail\n +raise error', text)
    assert {path.stat().st_mode & 0o077 for path in state.rglob("*")} == {0}


def test_errors_that_may_be_no_defect_stay_off_stderr_until_they_prove_one(
    state: Path, capsys: Capture
) -> None:
    log_unexpected(raised(OSError("no room")))
    with dropping(KeyError, Exception):
        fail(KeyError("foreseen"))
    error = TypeError("a damaged record")
    with dropping(KeyError, Exception):
        fail(error)
    assert re.findall(r"(?m)^  (\w+Error): ", stored(state, "errors.log")) == ["OSError", "TypeError"]
    assert not capsys.readouterr().err
    log_unexpected(error)
    assert "Traceback" in capsys.readouterr().err


def test_threads_and_tasks_leave_their_tracebacks(state: Path) -> None:
    async def defect(error: Exception) -> None:
        raise error

    async def start_tasks() -> None:
        kept = asyncio.create_task(defect(IndexError()))
        kept.add_done_callback(log_failure_of_task)
        await asyncio.wait([kept])

    runtime.start_thread(fail, KeyError(), name="sweeper").join()
    runtime.in_background(lambda: fail(TypeError())).exception()
    asyncio.run(start_tasks())
    logging.getLogger("asyncio").error("never retrieved", exc_info=raised(ValueError()))
    kinds = re.findall(r"(?m)^  (\w+Error): ", stored(state, "errors.log"))
    assert kinds == ["KeyError", "TypeError", "IndexError", "ValueError"]


@pytest.mark.parametrize("program", ["checks.watcher", "lease_guard", "mirror.process", "checks.check"])
def test_a_helper_that_crashes_logs_where_its_parent_does(state: Path, program: str) -> None:
    arguments = ["\N{SNOWMAN}" * 300] * {"mirror.process": 3, "checks.check": 2}.get(program, 0)
    command = [sys.executable, "-I", "-m", f"cw_snapshot.coordinator.node.{program}", *arguments]
    assert subprocess.run(command, env=log_variables(), input=b"", capture_output=True).returncode == 1
    assert f'{program.replace(".", "/")}.py", line' in stored(state, "errors.log")


def test_all_threads_log_the_id_of_the_operation(tmp_path: Path) -> None:
    set_up_logging("take", "info", tmp_path)
    with operation(Settings(state_dir=tmp_path), "take", "llama", {}) as op:
        thread = threading.Thread(target=_log.info, args=["a decision"])
        thread.start()
        thread.join()
        assert f" {op.id} test: a decision\n" in stored(tmp_path)
    _log.info("later")
    _log.debug("a call")
    assert stored(tmp_path).endswith(" - test: later\n")


def test_by_default_nothing_is_written_while_a_job_may_be_paused(state: Path, capsys: Capture) -> None:
    with pytest.raises(KeyError), operation(Settings(state_dir=state), "take", "llama", {}) as op:
        _log.warning("warning: in the pause")
        log_unexpected(raised(ValueError()))
        assert not (state / "logs").exists() and not capsys.readouterr().err
        fail(KeyError())
    assert stored(state).count(op.id) == 3
    assert "in the pause" in capsys.readouterr().err


@pytest.mark.parametrize("sign", ["\n", "\r", "\x1b[1A", "\x85", "\u2028", "\u202e", "\0", "\udcff"])
def test_a_users_text_stays_in_its_line(state: Path, capsys: Capture, sign: str, monkeypatch) -> None:
    # pytest's own handlers would put the raw text into a report, and xdist can't send a lone surrogate.
    ours = [
        handler for handler in logging.root.handlers if not type(handler).__module__.startswith("_pytest")
    ]
    monkeypatch.setattr(logging.root, "handlers", ours)
    forged = f"job{sign}FORGED"
    _log.warning("warning: %s", forged)
    log_unexpected(raised(ExceptionGroup(forged, [raised(ValueError(forged))])))
    for text in (stored(state), capsys.readouterr().err):
        lines = text.split("\n")
        assert all(line.isprintable() for line in lines)
        assert ["job" in line for line in lines if "FORGED" in line] == [True] * 3


@pytest.mark.parametrize(
    "text",
    [
        repr(b"\x01 Hunter2 \xff"),
        "invalid literal: '" + "abcd0123" * 8 + "'",
        "Lease(job='j', key='Hunter2')",
        str({"HF_TOKEN": "Hunter2"}),
        "s3://user:Hunter2@bucket/prefix",
        "https://hooks.example/T0/Hunter2",
        "can't use Hunter2-of-the-environment",
        "can't use Hunter2 of a file",
        "x" * (LONGEST_LINE - 10) + " Hunter2-of-the-environment",
    ],
    ids=lambda text: text[:24],
)
def test_secrets_are_hidden(state: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "Hunter2-of-the-environment")
    (state / "words").write_text("Hunter2 of a file\n")
    read_passphrase(state / "words")
    _log.warning("%s", text)
    log_unexpected(raised(ValueError(text)))
    for logged in (stored(state), capsys.readouterr().err):
        assert logged.count("<redact") == 2
        assert "Hunter2" not in logged and "abcd0123" not in logged


def test_libraries_log_only_errors(tmp_path: Path, capsys: Capture) -> None:
    set_up_logging("take", "debug", tmp_path)
    logging.getLogger("botocore.auth").debug("a signature")
    logging.getLogger("urllib3").warning("the pool is full")
    assert not stored(tmp_path) and not capsys.readouterr().err


def test_lines_and_repeats_are_bounded(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "monotonic", lambda: 0.0)
    for number in range(10):
        log_unexpected(raised(ValueError(f"{number} " + "\n" * 100_000)))
    assert stored(state).count("Traceback") == 3
    assert max(map(len, stored(state).splitlines())) < LONGEST_LINE + 100
    for _ in range(70):
        _log.warning("again")
    assert stored(state).count(": again\n") == 60
    monkeypatch.setattr(runtime, "monotonic", lambda: 3600.0)
    log_unexpected(raised(ValueError()))
    assert "[7 repeats were left out]" in stored(state)


def test_a_large_file_as_stderr_gets_only_warnings(tmp_path: Path) -> None:
    with (tmp_path / "agent.log").open("a") as stream:
        stream.truncate(LARGEST_STDERR)
        set_up_logging("agent", "debug", tmp_path, stream=stream)
        _log.debug("a call")
        _log.warning("late")
    assert (tmp_path / "agent.log").stat().st_size == LARGEST_STDERR + len("late\n")
    assert "a call" in stored(tmp_path)


def test_logging_never_fails_its_caller(tmp_path: Path) -> None:
    with Path("/dev/full").open("wb", buffering=0) as full:
        set_up_logging("take", "debug", tmp_path / "missing", stream=io.TextIOWrapper(full))
        log_unexpected(raised(ValueError()))
    assert not list(tmp_path.iterdir())
    set_up_logging("take", "debug", tmp_path)
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/all.log").symlink_to(tmp_path / "elsewhere")
    logging.root.handlers[-1].handle(logging.LogRecord("cw_snapshot", 20, "x.py", 7, "%d", ("word",), None))
    assert "x.py:7 can't be made: TypeError" in stored(tmp_path, "errors.log")
    assert not (tmp_path / "elsewhere").exists()
