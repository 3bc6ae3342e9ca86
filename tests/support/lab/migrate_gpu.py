"""What `test_migrate_gpu.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.fake_gpu import GPU, OTHER_GPU
from tests.support.fake_nccl.harness import JOB, NcclJob, nccl_job
from tests.support.lab.faulty import Faulty


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        yield made


@pytest.fixture
def nodes(job: NcclJob, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch) -> Faulty:
    fakes = job.engine.folder / "fakes"
    (fakes / "gpus.n3").write_text(f"{OTHER_GPU}={1 << 30}")
    (fakes / "nvidia-smi").write_text(
        f"#!/bin/sh\ncase $(uname -n) in *n3) u={OTHER_GPU};; *) u={GPU};; esac\n"
        "echo $u, Fake 1, 1024, 0, 1024, Disabled\n"
    )
    made = Faulty(job.engine, make_lab, monkeypatch, nodes=3)
    job.logs = made.lab.folder / "nodes"
    return made


def words(source: str, destination: str) -> tuple[str, ...]:
    return ("migrate", JOB, "--gpu", "--from", source, "--to", destination, "--json")


def gpu_memory(job: NcclJob, rank: int) -> list[str]:
    """The stand-in makes a new memfd whenever a process gets its memory back."""
    lines = Path(f"/proc/{job.rank(rank)}/maps").read_text().splitlines()
    return [line.split()[4] for line in lines if "memfd:gpu" in line]


def move(job: NcclJob, source: str, destination: str, staying: int) -> Any:
    before = gpu_memory(job, staying)
    report = job.engine.ok(*words(source, destination)).json
    job.trains()
    assert before and gpu_memory(job, staying) == before
    return report
