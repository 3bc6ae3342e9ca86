"""`python oom_group.py agent WORDS...`: an agent whose workers see memory.oom.group in tests' groups."""

from __future__ import annotations

import sys
from pathlib import Path

from cw_snapshot.snapshot.kernel import cgroups

if sys.argv[1] == "agent":
    from cw_snapshot.cli import main as cli
    from cw_snapshot.coordinator.node import agent

    agent._WORKER = (sys.executable, __file__, "worker")
    sys.exit(cli.run())

sys.path.append(str(Path(__file__).parents[3]))
from cw_snapshot.coordinator.node import worker
from tests.support.groups import with_oom_group

cgroups.memory_groups = with_oom_group
sys.exit(worker.main(sys.argv[2:]))
