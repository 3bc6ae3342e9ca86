"""Labs of tests: named so that parallel runs don't meet, and taken down in the end."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path

import pytest

from cw_snapshot.lab import labs
from cw_snapshot.lab.labs import Lab, LabNotFoundError
from tests.support.engine import Engine
from tests.support.lab.cluster import EXCHANGE, TRAINING, Cluster, Program, by_step
from tests.support.shared import shared

MakeLab = Callable[..., Lab]
Losses = dict[int, dict[str, str]]
"""Of each step of each rank."""


@pytest.fixture
def make_lab(forks: None) -> Iterator[MakeLab]:
    """`make_lab(nodes=2, nics=2, suffix="", etcd=False)`: a lab of this test."""
    made: list[str] = []

    def make(nodes: int = 2, nics: int = 2, suffix: str = "", *, etcd: bool = False) -> Lab:
        name = f"test{os.getpid()}{suffix}"
        made.append(name)
        return labs.up(name, nodes, nics, etcd=etcd)[0]

    try:
        yield make
    finally:
        for name in made:
            with suppress(LabNotFoundError):
                labs.down(name)


@pytest.fixture
def training(engine: Engine, make_lab: MakeLab) -> Cluster:
    """Four nodes for a real training."""
    return Cluster(engine, make_lab(nodes=4, nics=2), TRAINING)


@pytest.fixture
def cluster(engine: Engine, make_lab: MakeLab) -> Cluster:
    """Four nodes for ranks that exchange numbers."""
    return Cluster(engine, make_lab(nodes=4, nics=2), EXCHANGE)


@pytest.fixture
def machines(engine: Engine, make_lab: MakeLab) -> Iterator[list[Cluster]]:
    """Three machines that command one lab of four nodes with etcd: `a, b, c = machines`."""
    with machines_of(Cluster(engine, make_lab(nodes=4, nics=2, etcd=True), EXCHANGE)) as all_three:
        yield all_three


@contextmanager
def machines_of(first: Cluster, count: int = 3) -> Iterator[list[Cluster]]:
    """`first` and more machines. They share the repository and the job's output, but no state directory."""
    others = [copy(first) for _ in range(count - 1)]
    for number, other in enumerate(others, 2):
        other.engine = Engine(first.engine.folder / f"machine{number}", first.engine.variant)
        other.engine.repository = first.engine.repository
        other.engine.environment = first.engine.environment | {
            "CW_SNAPSHOT_STATE_DIR": str(other.engine.state)
        }
    try:
        yield [first, *others]
    finally:
        for other in others:
            other.engine.clean_up()


def undisturbed_losses(folder: Path, program: Program, ranks: int = 2) -> Losses:
    """What the ranks of a program write when nobody touches them."""
    engine = Engine(folder)
    out = engine.folder / "out"
    try:
        command = [sys.executable, "-u", *program, "--out", out]
        engine.job("reference", command, "--nproc-per-node", str(ranks))
        assert engine.run("wait", "reference").code == 0, engine.log("reference")
    finally:
        engine.clean_up()
    return by_step(out)


@pytest.fixture(scope="session")
@shared
def undisturbed_training(tmp_path_factory: pytest.TempPathFactory) -> Losses:
    return undisturbed_losses(tmp_path_factory.mktemp("undisturbed"), TRAINING)


@pytest.fixture(scope="session")
@shared
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Losses:
    return undisturbed_losses(tmp_path_factory.mktemp("undisturbed"), EXCHANGE)
