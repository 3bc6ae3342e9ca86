"""The status page, `policy explain` and `status` during and after the loss of a node, and of the store."""

from __future__ import annotations

import shlex
import time

import pytest

from tests.support.browser import chromium
from tests.support.engine import eventually
from tests.support.lab.healing import Runner

pytestmark = [pytest.mark.lab, pytest.mark.root]


@pytest.mark.slow  # takes over a minute
def test_another_machine_shows_an_outage_and_its_end(machines):
    a, b, _ = machines
    page, runner = b.engine.folder / "cw-snapshot-report.html", Runner(a)
    a.engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "1000")
    with chromium(b.engine.folder / "profile") as browser:

        def look():
            found = b.engine.ok("status-page", "--force", "--json").json
            browser.open(page.as_uri())
            browser.assert_quiet()
            assert "getsockopt" not in page.read_text()
            return found["down"]

        runner.start("on_node_loss: recover")
        try:
            a.take("--max-pause", "60s")
            runner.says("watching")
            a.lab.isolate("n2")
            (outage,) = eventually("the policy waits", lambda: [o for o in look() if o["by_policy"]], 90)
            cut_off = time.monotonic()
            assert "cw-snapshot recover train --plan" in b.engine.ok("ps").err
            assert browser.each("h1") == ["1 job is down"]
            assert browser.each("main > :first-child h2") == ["train is down: n2 does not answer"]
            assert browser.each(".outage .figure b")[1] == "proof that n2 is dead"
            assert browser.each("#cluster .figure b") == ["3 of 4 answer", "2 free", "healthy"]
            assert outage["since"] and outage["redo"] is not None
            (command,) = browser.each("pre")
            assert command == "cw-snapshot recover train --assume-dead n2"
            assert command in b.engine.ok("policy", "explain", runner.file).out
        finally:
            runner.stop()

        a.lab.kill("n2")
        waited = time.monotonic() - cut_off
        a.engine.ok(*shlex.split(command)[1:])
        operations = b.engine.ok("status", "--json").json["operations"]
        assert [one["recovery"]["outage_seconds"] > waited for one in operations if one["recovery"]] == [True]
        assert not look()
        (recovered,) = browser.each("#recovered p")
        (line,) = (line for line in b.engine.ok("status").out.splitlines() if "-re" in line.split()[0])
        for text in (recovered.replace("→", "->"), line):
            assert "n2 -> n3; down for" in text and "of work" in text

        a.lab.etcd.kill()
        assert not look()
        assert browser.each("h1") == ["The cluster store is unreachable"]
        assert browser.each("#job-train .name small")[0].startswith("running")
