"""What must answer at once imports nothing large. `benchmarks/startup.py` measures the time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from tests.support.cli.fixtures import Run
from tests.support.cli.help import NAMES


def modules_after(*lines: list[str]) -> set[str]:
    script = f"""
import os, sys
from cw_snapshot.cli.main import run
os.geteuid = lambda: 0
for words in {lines!r}:
    sys.argv[1:] = words
    assert run() == 0, words
os.write(1, ("\\n" + " ".join(sys.modules)).encode())
"""
    return set(
        subprocess.check_output([sys.executable, "-I", "-c", script], text=True).splitlines()[-1].split()
    )


@pytest.mark.usefixtures("ended_job", "snapshot")
def test_help_completion_and_ps_are_light() -> None:
    in_s3 = ["__complete", "restore", "--repo", "s3://b/p?endpoint=http://127.0.0.1:1", ""]
    helps = ([*name, "--help"] for name in NAMES)
    found = modules_after(*helps, ["--version"], ["ps", "--all"], ["__complete", "show", ""], in_s3)
    assert "cw_snapshot.cli.manual.known_names" in found
    assert not found & {"numpy", "boto3", "botocore", "grpc", "pydantic"}


@pytest.mark.usefixtures("ended_job", "run")
def test_ps_with_a_job_on_nodes(state: Path) -> None:
    ClusterJobStore(state).save(ClusterJob("far", 0, ["n1"], ["train"], "2026-01-02T03:04:05+00:00"))
    assert modules_after(["ps"]) & {"numpy", "boto3", "grpc"} == {"grpc"}


def test_version(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ours, commit = this_build()
    monkeypatch.setenv("CW_SNAPSHOT_NATIVE_DIR", str(tmp_path))
    done = run("--version")
    assert done.code == 0
    assert done.out.startswith(f"cw-snapshot, version {ours}\ncommit {commit}\nnative parts not found")
    (tmp_path / "cw-init").touch()
    for native, advice in ((ours, ""), ("0.0.1", ": install cw-snapshot again")):
        (tmp_path / "VERSION").write_text(f"{native}\n")
        assert f"\nnative parts {native} ({tmp_path}){advice}\ncriu " in run("--version").out
