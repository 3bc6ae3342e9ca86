"""Which sessions criu can rebuild."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.kernel.procfs import ProcessStat
from cw_snapshot.snapshot.preflight.job.orphan_findings import session_can_be_rebuilt


@pytest.mark.parametrize(
    ("others", "possible"),
    [
        pytest.param([(3, 1, 9)], True, id="orphan of a dead leader"),
        pytest.param([(3, 2, 9)], True, id="adopted by the root"),
        pytest.param([(3, 2, 3), (4, 3, 2)], True, id="forked before its parent's setsid"),
        pytest.param([(3, 1, 9), (4, 3, 4), (5, 4, 9)], True, id="the same below an orphan"),
        pytest.param([(3, 2, 2), (4, 3, 9)], False, id="adopted by a subreaper below the root"),
        pytest.param([(3, 2, 2), (4, 2, 4), (5, 3, 4)], False, id="the same, while its leader lives"),
    ],
)
def test_the_last_process(others: list[tuple[int, int, int]], possible: bool) -> None:
    tree = {pid: ProcessStat(pid, "", "S", ppid, sid, sid, 0) for pid, ppid, sid in [(2, 1, 2), *others]}
    assert session_can_be_rebuilt(tree[others[-1][0]], tree, tree[2]) is possible
