"""What `test_help.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.cli.cluster_cmd import CLUSTER_COMMANDS
from cw_snapshot.cli.main import COMMANDS
from cw_snapshot.cli.policy_cmd import POLICY_COMMANDS
from cw_snapshot.cli.repo_cmd import REPO_COMMANDS

GROUPS = {
    "repo": [name for name in REPO_COMMANDS if name != "key"],
    "repo key": ["list", "add", "remove"],
    "policy": list(POLICY_COMMANDS),
    "cluster": list(CLUSTER_COMMANDS),
    "lab": ["up", "status", "down", "cut", "degrade", "reconnect"],
    "network": ["test", "probe", "audit", "plugin-path"],
    "checkpoint": ["export", "import"],
    "weights": ["follow"],
}
NAMES = [[name] for name in COMMANDS if name not in GROUPS]
NAMES += [[*group.split(), name] for group, names in GROUPS.items() for name in names]
