import pytest

from cw_snapshot.coordinator.slurm.node import lost_signals, on_begin, on_exit, on_over, on_term
from cw_snapshot.coordinator.slurm.node.caller import SingleFlightCache


@pytest.fixture(autouse=True)
def _fresh_agent(monkeypatch):
    """An agent keeps its answers for some seconds, and the next test must not get them."""
    for module in (lost_signals, on_begin, on_exit, on_over, on_term):
        for name, value in list(vars(module).items()):
            if isinstance(value, SingleFlightCache):
                monkeypatch.setattr(module, name, SingleFlightCache())


@pytest.fixture(autouse=True)
def _no_prefetch(monkeypatch):
    monkeypatch.setattr(on_begin, "_start_prefetcher", lambda *_: None)
