"""Operations of one machine, seen and aborted from another through etcd."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.engine import eventually
from tests.support.lab.faulty import FAULTS

pytestmark = [pytest.mark.lab, pytest.mark.root]


@pytest.mark.quick("etcd")
def test_abort_on_one_machine_ends_the_take_of_another(machines, undisturbed):
    a, b, c = machines
    a.train("n1,n2", run=("--nproc-per-node", "1"))
    words = ["command", "wait=200", "after", "pages", "take", "train", "--max-pause", "60s", "--json"]
    command = a.engine.other_process(
        [sys.executable, str(FAULTS), *words], env=a.engine.environment, stdout=subprocess.PIPE
    )

    def storing():
        return [o for o in b.engine.ok("status", "--json").json["operations"] if o["phase"] == "pages"]

    (found,) = eventually("the other machine sees it", storing, 90, 0.5)
    assert (found["standing"], found["job"], found["nodes"]) == ("running", "train", ["n1", "n2"])
    with c.engine.start("wait", found["id"]) as waits:
        aborted = b.engine.ok("abort", "latest:train", "--json").json
        assert (aborted["operation"], aborted["exit_code"]) == (found["id"], 5)
        assert waits.wait(60) == command.wait(60) == 5
    snapshot = a.take("--max-pause", "60s")["snapshot"]
    assert [one["snapshot"] for one in b.engine.ok("list", "--json").json["snapshots"]] == [snapshot]
    assert a.finish() == undisturbed
