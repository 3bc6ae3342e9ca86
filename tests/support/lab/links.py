"""What `test_links.py` shares with other tests."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot.native import net_plugin
from tests.support.engine import Engine


def talk(engine: Engine, lab: Lab, program: Path, options: str) -> Path:
    """Start a job on n1 and n2 whose ranks speak by the plugin. Returns what the sender's `feed` reads."""
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    food = engine.folder / "food"
    os.mkfifo(food)
    choose = f"role=receive; [ $NODE_RANK = 0 ] || {{ role=send; exec 0<>{food}; }}"
    start = f"exec {program} {net_plugin()} $role {engine.folder} {options}"
    engine.ok("run", "--job-id", "talk", "--nodes", "n1,n2", "--", "sh", "-c", f"{choose}; {start}")
    return food


def links(engine: Engine) -> list[dict[str, Any]]:
    """Of the job: one for each NIC of each rank."""
    found: list[dict[str, Any]] = engine.ok("links", "talk", "--json").json["links"]
    return found
