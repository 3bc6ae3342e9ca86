"""What the guard does when the operation that it watches over has only just begun."""

from __future__ import annotations

import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.work_folder import folders_in_use
from cw_snapshot.snapshot.process.guard import claim_tree

pytestmark = pytest.mark.root

INTERRUPTED = """
import os, sys
from datetime import timedelta
from pathlib import Path
from cw_snapshot.snapshot.process.guard import Guard
from cw_snapshot.snapshot.kernel.work_folder import WorkFolder
work = WorkFolder(f"test.{os.getpid()}")
guard = Guard(work, "take", os.getpid(), give_up=timedelta(seconds=1), log=Path(sys.argv[1]))
process = guard._process
process.stdin.close()  # as when a signal comes before anybody has the guard
try:
    process.wait(0.5)
except Exception:
    print("it waits")
work.remove()
print(process.wait(10))
"""


def test_a_root_that_has_ended_leaves_nothing(tmp_path: Path) -> None:
    process = subprocess.Popen(["sleep", "600"], start_new_session=True)
    found = tree.find(process.pid)
    process.kill()
    process.wait()
    name = f"test.{process.pid}"
    with pytest.raises(procfs.ProcessGoneError):
        claim_tree(found, name, timedelta(seconds=1), tmp_path / "guard.log")
    assert not [folder for folder in folders_in_use() if name in str(folder)]


def test_who_is_interrupted_as_it_begins_is_left_alone(tmp_path: Path) -> None:
    log = tmp_path / "guard.log"
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, log], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout) == (0, "it waits\n0\n"), done.stderr
    assert log.read_text() == ""
