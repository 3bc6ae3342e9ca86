"""Calls to many agents at once."""

from __future__ import annotations

import signal
import threading

import pytest

from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, interruptible


@pytest.mark.parametrize("only_reads", [True, False])
def test_a_signal_waits_only_for_calls_that_change_something(only_reads: bool) -> None:
    all_asked, gives_up, ended = threading.Event(), threading.Event(), threading.Event()

    def dead_node() -> None:
        all_asked.wait(60)  # only then does the pool know this thread
        gives_up.wait(0.2)  # until the caller waits
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        gives_up.wait(30 if only_reads else 0.2)
        ended.set()

    with pytest.raises(InterruptedBySignalError), interruptible():
        ask_all({"n2": dead_node, "n3": all_asked.set}, only_reads=only_reads)
    assert ended.is_set() != only_reads
    gives_up.set()
