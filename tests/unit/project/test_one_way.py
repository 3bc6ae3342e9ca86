"""Helper processes have one launcher, keyed TCP ports one server, and documents one kind of declaration."""

from __future__ import annotations

from functools import cache
from pathlib import Path

PROJECT = Path(__file__).parents[3]


@cache
def sources() -> dict[str, str]:
    folders = ("coordinator", "snapshot", "storage", "src")
    paths = (path for folder in folders for path in (PROJECT / folder).rglob("*.py"))
    return {str(path.relative_to(PROJECT)): path.read_text() for path in paths}


def files_with(*texts: str) -> set[str]:
    return {name for name, source in sources().items() if any(text in source for text in texts)}


def test_only_the_launcher_starts_helpers() -> None:
    starters = files_with("Popen(", "start_new_session", "sys.executable,")
    name_our_programs = files_with(
        'program("cw-', "python_module(", "isolated_python(", "bare_python(", "CLI_ARGV"
    )
    starters |= name_our_programs & files_with("subprocess.run(", "subprocess.check_", "subprocess.call(")
    # The GPU check starts standalone programs, which play the part of a user's job.
    assert {name for name in starters if "/gpu_check/" not in name} == {
        "src/cw_snapshot/_system/launcher.py",
        # These programs must stay small or start soon, so they don't import the launcher and its logging.
        "coordinator/node/checks/watcher.py",
        "snapshot/runtimes/containerd.py",
        "src/cw_snapshot/cli/entry.py",
        "coordinator/policy/subprocesses.py",  # needs asyncio's processes, and also runs users' hooks
        "snapshot/gpu/inventory.py",  # runs nvidia-smi, or our script in its place
        "snapshot/process/launch.py",  # starts a user's job, in that job's folder
        "src/cw_snapshot/lab/agents.py",  # uses the launcher, but tests replace Python's options
        "src/cw_snapshot/lab/etcd.py",  # not our program
        "src/cw_snapshot/tensors/exchange/name_check.py",  # runs a Python of the user's choice
    }


def test_only_the_keyed_server_trusts_clients() -> None:
    assert files_with(".trust(") == {"coordinator/protocol/keyed_server.py"}


def test_pydantic_is_only_for_the_policy_file() -> None:
    assert files_with("import pydantic", "from pydantic") == {
        "coordinator/policy/config/model.py",
        "coordinator/policy/config/parser.py",
    }
