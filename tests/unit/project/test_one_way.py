"""Helper processes have one launcher, and keyed TCP ports one server."""

from __future__ import annotations

import re
from pathlib import Path

PROJECT = Path(__file__).parents[3]


def files_with(pattern: str) -> set[str]:
    folders = ("coordinator", "snapshot", "storage", "src")
    paths = (path for folder in folders for path in (PROJECT / folder).rglob("*.py"))
    return {str(path.relative_to(PROJECT)) for path in paths if re.search(pattern, path.read_text())}


def test_only_the_launcher_starts_helpers() -> None:
    runs_our_program = r"subprocess\.\w+\(\s*\[?\*?(program\(|python_module|\w+_python\(|CLI_ARGV)"
    starters = files_with(rf"Popen\(|start_new_session|sys\.executable,|{runs_our_program}")
    # The GPU check starts standalone programs, which play the part of a user's job.
    assert {name for name in starters if "/gpu_check/" not in name} == {
        "src/cw_snapshot/_system/launcher.py",
        # These programs must stay small or start soon, so they don't import the launcher and its logging.
        "coordinator/node/checks/watcher.py",
        "snapshot/runtimes/containerd.py",
        "src/cw_snapshot/cli/entry.py",
        "coordinator/policy/subprocesses.py",  # needs asyncio's processes, and also runs users' hooks
        "snapshot/process/launch.py",  # starts a user's job, in that job's folder
        "src/cw_snapshot/lab/agents.py",  # uses the launcher, but tests replace Python's options
        "src/cw_snapshot/lab/etcd.py",  # not our program
        "src/cw_snapshot/tensors/exchange/pretrained.py",  # runs a Python of the user's choice
    }


def test_only_the_keyed_server_trusts_clients() -> None:
    assert files_with(r"\.trust\(") == {"coordinator/protocol/keyed_server.py"}
