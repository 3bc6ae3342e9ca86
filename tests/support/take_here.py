"""Takes in the test's own process, so that a test can do something at an instant of them.

From outside a pause is too short to be met.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.snapshot.memory.shadows.journal import InjectedShadowFault
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.engine import Engine


def take_here(
    engine: Engine, name: str, *, root: int | None = None, fault: InjectedShadowFault | None = None
) -> TakeReport:
    """Take a job, or the tree below `root`, which the engine has not started."""
    settings = Settings(
        state_dir=engine.state, repository=str(engine.repository), max_pause=timedelta(seconds=30)
    )
    request = TakeRequest(name, root or 0, fault=fault)
    return take(
        request, LocalExecutor(engine.store, settings), Repository.open(engine.repository), NoProgress()
    )


def after(monkeypatch: pytest.MonkeyPatch, phase: str, act: Callable[[], object]) -> None:
    """Have something done when a phase of a take is over, before the next begins.

    :param phase: a method of TreeTake: after `stop` the job stands still, after `streams` its shadows are
        there and not yet read.
    """
    original = getattr(TreeTake, phase)

    def and_act(node: TreeTake) -> object:
        result = original(node)
        act()
        return result

    monkeypatch.setattr(TreeTake, phase, and_act)
