"""The log is about the machine and all its jobs, so an ordinary user gets none of it."""

from __future__ import annotations

import pytest

from tests.support.engine import Engine
from tests.support.users import Users

pytestmark = pytest.mark.root


def test_a_users_command_logs_only_for_root(engine: Engine) -> None:
    engine.environment["CW_SNAPSHOT_LOG_LEVEL"] = "debug"
    users = Users(engine)
    del engine.environment["CW_SNAPSHOT_LOG_LEVEL"]
    done = users.run("stop", "unknown")
    assert done.code == 6 and "DEBUG" not in done.err + done.out
    assert "DEBUG stop[" in (engine.state / "logs/all.log").read_text()
    assert users.run("report", "latest").code == 9
