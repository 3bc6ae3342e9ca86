"""An agent's programs are forks that behave as if Python had been started for them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node import programs
from cw_snapshot.coordinator.node.prefetch.answers import FETCHER
from cw_snapshot.coordinator.node.spawner import COMM, WorkerLauncher
from cw_snapshot.coordinator.records.slurm.saves import SAVER
from cw_snapshot.coordinator.slurm.node.on_begin import PREFETCHER, RESTORER

PROGRAM = """
import json, os, pathlib, signal, sys
if __name__ == "__main__":
    names = [pathlib.Path(f"/proc/{pid}/comm").read_text().strip() for pid in ("self", os.getppid())]
    ends_at_term = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    facts = [sys.argv[2:], os.environ["CW_SNAPSHOT_REPOSITORY"], names, ends_at_term]
    pathlib.Path(sys.argv[1]).write_text(json.dumps(facts))
"""


@pytest.mark.merge
def test_a_program_gets_its_arguments_settings_name_and_signals(tmp_path, monkeypatch):
    (tmp_path / "saver.py").write_text(PROGRAM)
    worker = [sys.executable, "-m", "cw_snapshot.coordinator.node.worker"]
    with closing(WorkerLauncher(worker, "n1", {**os.environ, "PYTHONPATH": str(tmp_path)})) as launcher:
        monkeypatch.setattr(programs, "_launchers", [launcher])
        programs.run_program("saver", [tmp_path / "facts", 7, "a b"], Settings(repository="/there"))
    assert json.loads((tmp_path / "facts").read_text()) == [["7", "a b"], "/there", ["cw-saver", COMM], True]


@pytest.mark.merge
def test_what_is_imported_ahead_exists_and_starts_no_thread():
    modules = ", ".join([SAVER, RESTORER, PREFETCHER, FETCHER, *programs._IMPORTED_LATE])
    code = f"import os, {modules}; print(len(os.listdir('/proc/self/task')))"
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}
    assert subprocess.check_output([sys.executable, "-I", "-c", code], env=environment) == b"1\n"
