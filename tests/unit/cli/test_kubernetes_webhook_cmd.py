"""The command's refusals. tests/kubernetes runs it in a real cluster."""

from __future__ import annotations

import subprocess
import sys


def test_a_save_needs_time(tmp_path) -> None:
    words = [
        sys.executable,
        "-Im",
        "cw_snapshot.cli",
        "kubernetes-webhook",
        "--port=1",
        "--save-seconds=0",
        tmp_path,
    ]
    done = subprocess.run(words, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "--save-seconds" in done.stderr
