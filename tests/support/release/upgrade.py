"""What `test_upgrade.py` shares with other tests."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from cw_snapshot.lab import agents, labs, namespaces
from tests.support.engine import Engine, eventually

COUNTER = (
    "perl", "-e",
    'open F, ">>", "count." . ($ENV{NODE_RANK} // 0);'
    'for ($n = 0;; $n++) { syswrite F, "$n\\n"; select undef, undef, undef, 0.05 }',
)  # fmt: skip


def assert_counts_on(engine: Engine, trees: int) -> None:
    """Every tree writes more lines, and none has started over."""

    def lines(tree: int) -> list[str]:
        path = engine.folder / f"count.{tree}"
        return path.read_text().split() if path.exists() else []

    before = {tree: len(lines(tree)) for tree in range(trees)}
    eventually("the job counts", lambda: all(len(lines(tree)) > n + 1 for tree, n in before.items()))
    assert all(lines(tree).count("0") == 1 for tree in before)


def restart_agent(lab: labs.Lab, name: str) -> set[str]:
    """As systemd does with KillMode=process; the new agent is today's. Returns the programs that stayed."""
    node = lab.node(name)

    def programs() -> set[str]:
        found = set()
        for pid in namespaces.processes([node.namespace]):
            with suppress(OSError):
                found.add(Path(f"/proc/{pid}/comm").read_text().strip())
        return found

    os.kill(agents.agent_pid(lab.folder, node), signal.SIGTERM)
    eventually("the agent ends", lambda: agents.agent_pid(lab.folder, node) is None)
    eventually("its spawner ends", lambda: "cw-spawner" not in programs())
    stayed = programs()
    assert agents.start_missing(lab.plan, lab.folder) == [name]
    return stayed
