"""`pin` protects a snapshot from `rm` and from rules, and shows."""

from __future__ import annotations

from tests.support.cli.fixtures import Run


def test_pin(run: Run, snapshot: str) -> None:
    assert run("list", "--json").json["snapshots"][0]["pinned"] is False
    assert run("pin", "best", "--json").json["pinned"] == [f"llama/{snapshot}"]
    assert run("pin", snapshot).code == 0
    assert run("list", "--json").json["snapshots"][0]["pinned"] is True
    refused = run("rm", "best", "--json")
    assert refused.code == 3
    assert refused.json["evidence"] == [f"llama/{snapshot}"]
    assert run("rm", "best", "--force").code == 0
    assert run("list", "--json").json["snapshots"] == []


def test_nothing_is_pinned_unless_all_are_there(run: Run, snapshot: str) -> None:
    assert run("pin", "best", "nothing").code == 6
    assert run("list", "--json").json["snapshots"][0]["pinned"] is False
