"""What the attendants' spawner imports ahead."""

from __future__ import annotations

import subprocess
import sys

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.standby.service import attendants_modules

PROGRAM = """
import importlib, os, sys
for name in sys.argv[1:]:
    importlib.import_module(name)
print(len(os.listdir("/proc/self/task")))
"""


def test_the_modules_exist_and_start_no_thread(tmp_path):
    """The spawner ignores a name that it can't import, and a fork would lack any thread."""
    names = attendants_modules(Settings(tmp_path, cluster=tmp_path / "cluster.json", repository="s3://a/b"))
    command = [sys.executable, "-c", PROGRAM, *names]
    assert subprocess.check_output(command, env={"OPENBLAS_NUM_THREADS": "1"}) == b"1\n"
