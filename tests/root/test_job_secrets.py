"""Keys reach neither jobs nor core dumps."""

from __future__ import annotations

import os
import resource
import signal
from pathlib import Path

import pytest

from tests.support.engine import Engine, eventually
from tests.support.stranger import NOBODY
from tests.support.users import trail

pytestmark = pytest.mark.root
KEYS = {"AWS_SECRET_ACCESS_KEY": "opens-the-store", "AWS_PROFILE": "ours", "BOTO_CONFIG": "/nowhere"}


@pytest.mark.parametrize(
    ("words", "setting", "passed"),
    [
        (["run", "--wait"], "", []),
        (["resume-or-run"], "", []),
        (["run", "--wait", "--pass-env", "AWS_PROFILE"], "pass_env: AWS_*", ["AWS_PROFILE"]),
        (["resume-or-run"], "pass_env: [AWS_*, BOTO_CONFIG]", list(KEYS)),
    ],
)
def test_the_stores_keys_stay_out(engine: Engine, words: list[str], setting: str, passed: list[str]) -> None:
    engine.environment |= KEYS | {"AWS_REGION": "here"}
    (engine.folder / "config").write_text(setting)
    done = engine.ok(*words, "--config", "config", "--job-id", "env", "--user", "nobody", "--", "env")
    assert [line["action"] for line in trail(engine.state)][:2] == ["run", "run"]
    assert "AWS_REGION=here" in engine.log("env")
    assert [name for name, value in KEYS.items() if f"{name}={value}" in engine.log("env")] == passed
    assert [name for name in KEYS if name not in done.err] == passed
    assert "opens-the-store" not in done.err


def test_a_value_is_refused_and_not_repeated(engine: Engine) -> None:
    done = engine.run("run", "--job-id", "env", "--pass-env", "AWS_X=opens-the-store", "--", "true")
    assert done.code == 2
    assert "without values" in done.err
    assert "opens-the-store" not in done.err


def test_no_core_dump_in_a_users_folder(engine: Engine, lasting: Path) -> None:
    os.chown(lasting, NOBODY, NOBODY)
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    soft = 1 << 20 if hard == resource.RLIM_INFINITY else hard
    command = engine.start(
        "run", "--wait", "--job-id", "core", "--user", "nobody", "--",
        "sh", "-c", "grep core /proc/self/limits; exec sleep 600",
        cwd=lasting, preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CORE, (soft, hard)),
    )  # fmt: skip
    (line,) = eventually("it runs", lambda: engine.store.knows("core") and engine.log("core"))
    assert int(line.split()[4]) == soft, "the job keeps the caller's limit"
    for_helpers, _ = resource.prlimit(command.pid, resource.RLIMIT_CORE)
    command.send_signal(signal.SIGABRT)
    ended = os.waitid(os.P_PID, command.pid, os.WEXITED | os.WNOWAIT)
    command.wait()
    assert ended and ended.si_code == os.CLD_KILLED
    assert for_helpers in (0, 1)
