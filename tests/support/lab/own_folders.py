"""Lab nodes share all files. This gives them folders of their own, as real nodes have."""

from __future__ import annotations

import subprocess
from pathlib import Path

from cw_snapshot.lab import agents
from cw_snapshot.lab.labs import Lab

_CHECKOUT = Path(__file__).parents[3]


def separate(lab: Lab, folder: Path | str) -> None:
    """Mount an empty tmpfs on a folder of each node. A checkout below it stays visible."""
    script = 'mount -t tmpfs -o mode=1777 own "$0"'
    if _CHECKOUT.is_relative_to(folder):
        script = f'cd "$1"; {script}; mkdir -p "$1"; mount --no-canonicalize --bind . "$1"'
    for node in lab.plan.members:
        enter = ["nsenter", "--mount", "--target", str(agents.agent_pid(lab.folder, node))]
        subprocess.run([*enter, "sh", "-ec", script, folder, _CHECKOUT], check=True)


def on_node(lab: Lab, node: str, path: Path) -> Path:
    """Return the path at which the test sees a node's file."""
    return Path(f"/proc/{agents.agent_pid(lab.folder, lab.node(node))}/root{path}")
