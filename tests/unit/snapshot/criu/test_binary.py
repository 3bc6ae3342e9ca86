"""Finding an installed criu."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.snapshot.criu.binary import Criu, UnusablePathError, find_criu, system_criu


@pytest.mark.parametrize(
    "place",
    [
        "lib/python3/dist-packages",
        "lib/python3.9/site-packages",
        "lib64/python3.13/site-packages",
        "lib",
        "venv",
    ],
)
def test_pycriu_is_found_where_it_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    binary, package = tmp_path / "sbin/criu", tmp_path / place / "pycriu"
    binary.parent.mkdir()
    binary.write_text("#!/bin/sh\necho Version: 4.2\n")
    binary.chmod(0o755)
    for folder in {package, tmp_path / "venv/pycriu"}:
        folder.mkdir(parents=True)
        (folder / "rpc_pb2.py").touch()
    too_old = tmp_path / "criu"
    too_old.write_text("#!/bin/sh\necho Version: 3.16\n")
    too_old.chmod(0o755)
    monkeypatch.setenv("PATH", f"{too_old.parent}:{binary.parent}")
    monkeypatch.syspath_prepend(tmp_path / "venv")
    assert system_criu() == Criu(binary, (4, 2), package)


@pytest.mark.parametrize("name", ["my tools", "v:1"])
def test_a_path_that_cannot_be_preloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    (tmp_path / name).mkdir()
    (tmp_path / name / "cw-init").touch()
    monkeypatch.setenv("CW_SNAPSHOT_NATIVE_DIR", str(tmp_path / name))
    with pytest.raises(UnusablePathError, match=name):
        find_criu.__wrapped__()
