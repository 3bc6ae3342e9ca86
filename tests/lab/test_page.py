"""The status page of real takes, failures and moves."""

from __future__ import annotations

import sys

import pytest

from tests.support.browser import chromium
from tests.support.engine import COUNTER

pytestmark = [pytest.mark.lab, pytest.mark.root]

HOSTILE = "</dd><img src=x onerror=window.hit=1>"


@pytest.mark.slow
def test_takes_failures_and_a_move(engine, make_lab):
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(make_lab(nodes=2, nics=1).cluster_file)
    counter = [sys.executable, "-u", "-c", COUNTER]
    engine.job("moved", counter, "--nodes", "n1")
    secrets = ["--api-key", "hunter2-one", "https://chat.invalid/hunter2-two", "again:hunter2-one"]
    engine.job("refused", [*counter, HOSTILE, *secrets], "--label", "token=hunter2-three")
    engine.counter("back")
    engine.restore(engine.take("back", "--stop")["snapshot"])
    good, damaged = (engine.take("refused", "--max-pause", "60s")["snapshot"] for _ in range(2))
    (engine.repository / "snapshots" / "refused" / damaged).write_bytes(b"junk")
    refusal = engine.run("take", "refused", "--max-pause", "0.001ms", "--json").json
    engine.ok("take", "moved", "--max-pause", "60s")
    engine.ok("migrate", "moved", "--from", "n1", "--to", "n2", "--max-pause", "60s")

    report = engine.ok("status-page", "--json").json
    page = engine.folder / "cw-snapshot-report.html"
    assert report["at_risk"] == ["refused"]
    assert [damaged in line for line in report["unread"]] == [True]
    assert page.stat().st_mode & 0o777 == 0o600
    assert "hunter2" not in page.read_text()
    assert engine.run("status-page").code == 3
    with chromium(engine.folder / "profile") as browser:
        browser.open(page.as_uri())
        (refused,) = browser.each("#job-refused")
        for text in (HOSTILE, good, refusal["code"], "the last take failed", "newest snapshot is damaged"):
            assert text in refused
        assert "n1 → n2" in browser.each("#job-moved")[0]
        assert browser.each(".watch .why") == ["no schedule"] * 2
        assert browser.each("#job-moved svg *", "e.classList[0]") == ["gap", "move", "good"]
        browser.assert_quiet()

        for job in ("moved", "back"):  # stopped on purpose: no alarm
            engine.ok("take", job, "--stop")
        engine.ok("status-page", "--force")
        browser.open(page.as_uri())
        assert browser.each(".over .name b") == ["back", "moved"]
