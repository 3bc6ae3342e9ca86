"""The command's refusals. tests/kubernetes runs it in a real cluster."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("--service agents", "is not NAMESPACE/NAME"),
        ("--service ours/agents --join n1", "both --join and --authority"),
        ("--service ours/agents --store-namespace a.b", "is not a namespace's name"),
        ("--service ours/agents", "run this command in the agent's pod"),
    ],
)
def test_refusals(options: str, why: str, tmp_path: Path) -> None:
    words = [
        sys.executable,
        "-I",
        "-m",
        "cw_snapshot.cli",
        "kubernetes-peers",
        *options.split(),
        str(tmp_path),
    ]
    done = subprocess.run(words, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert why in done.stderr
