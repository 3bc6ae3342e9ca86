"""An open state directory is closed, whatever we have put into it."""

from __future__ import annotations

import re
import stat
from importlib import import_module
from pathlib import Path

import pytest

from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError
from cw_snapshot.coordinator.records.permissions import secure_state_dir

PROJECT = Path(__file__).parents[4]
ONLY_IN_SHARED_STORES = {"abort", "nodes", "pods", "members.json", "witnesses.json"}


def names_in_the_source() -> set[str]:
    """Return the first part of each path below `state_dir`, and of each key of the cluster store."""
    names: set[str] = set()
    for path in (*PROJECT.glob("coordinator/**/*.py"), *PROJECT.glob("src/cw_snapshot/lab/*.py")):
        source = path.read_text()
        module = ".".join(path.relative_to(PROJECT).with_suffix("").parts).removeprefix("src.cw_snapshot.")
        for text, constant in re.findall(r'state_dir[\w.()]* / (?:f?"([\w.-]+)|([A-Z_]+)\b)', source):
            names.add(text or getattr(import_module(f"cw_snapshot.{module}"), constant).partition("/")[0])
        if "ClusterStore" in source:
            names.update(re.findall(r'"([a-z-]+)/[^"\s]*\.json"', source))
        names.update(re.findall(r'KEY = "(?=[^"]*\.json")([\w.-]+)', source))
    return names - ONLY_IN_SHARED_STORES


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def folder(path: Path, mode: int = 0o755) -> Path:
    path.mkdir()
    path.chmod(mode)
    return path


def test_no_name_of_ours_keeps_it_open(tmp_path: Path) -> None:
    names = names_in_the_source()
    assert {"leases", "mirror", "recoveries", "slurm-rules"} <= names
    for name in names:
        folder(folder(tmp_path / name) / name)
        secure_state_dir(tmp_path / name)
    assert sorted(name for name in names if mode_of(tmp_path / name) != 0o700) == []


def test_the_cache_of_a_project_is_left_alone(tmp_path: Path) -> None:
    state = folder(tmp_path / "project")
    paths = [state, *(folder(state / name) for name in ("src", "cache", "leases"))]
    secure_state_dir(state)
    assert list(map(mode_of, paths)) == [0o755, 0o755, 0o755, 0o700]


def test_other_writers_of_node_states_are_not_locked_out(tmp_path: Path) -> None:
    state = folder(tmp_path / "state")
    node_states = folder(state / "node-states", 0o777)
    secure_state_dir(state)
    assert (mode_of(state), mode_of(node_states)) == (0o755, 0o777)
    state.chmod(0o777)
    with pytest.raises(UntrustedPathError):
        secure_state_dir(state)
