"""The index of running jobs, with two accounts."""

from __future__ import annotations

import pytest

from tests.support.engine import Engine
from tests.support.users import Users

pytestmark = pytest.mark.root


@pytest.mark.quick("P12")
def test_one_users_jobs_neither_hide_nor_burden_anothers(engine: Engine) -> None:
    users = Users(engine)
    users.ok("run", "--job-id", "nobody.runs", "--", "sleep", "600")
    users.ok("run", "--job-id", "daemon.ended", "--wait", "--", "true", user="daemon")
    (engine.store.folder("daemon.torn")).mkdir()
    with engine.store.index.adding("daemon.torn"):
        (engine.store.folder("daemon.torn") / "job.json").write_text("{")

    assert users.ok("ps", "--json", user="daemon").json["jobs"] == []
    assert sorted(engine.store.index.entries()) == ["daemon.torn", "nobody.runs"]
    listed = users.ok("ps", "--json")
    assert [job["id"] for job in listed.json["jobs"]] == ["nobody.runs"]
    assert "daemon" not in listed.err
