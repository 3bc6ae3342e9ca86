"""`unpin` takes the protection away."""

from __future__ import annotations

from tests.support.cli.fixtures import Run


def test_unpin(run: Run, snapshot: str) -> None:
    run("pin", "best")
    assert run("unpin", "best", "--json").json["unpinned"] == [f"llama/{snapshot}"]
    assert run("unpin", "best").code == 0
    assert run("rm", "best").code == 0
