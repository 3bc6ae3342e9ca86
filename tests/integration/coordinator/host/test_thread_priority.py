"""Threads that may wait give way to the job, unless the job waits for them."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from cw_snapshot.coordinator.host import thread_priority
from cw_snapshot.coordinator.host.thread_priority import NICE, SESSION_NICE, session_nice

SESSION = """
from pathlib import Path
from cw_snapshot.coordinator.host.thread_priority import background_session
with background_session():
    print(Path("/proc/self/autogroup").read_text().split()[-1])
print(Path("/proc/self/autogroup").read_text().split()[-1])
"""


@pytest.mark.root
def test_nobody_yields_to_a_job_that_waits() -> None:
    usual = os.nice(0)
    with ThreadPoolExecutor(1, initializer=thread_priority.yield_to_job) as earlier:
        assert earlier.submit(os.nice, 0).result() == max(usual, NICE)
        assert os.nice(0) == usual
        with ThreadPoolExecutor(1, initializer=thread_priority.yield_to_job) as later:

            def values() -> set[int]:
                return {pool.submit(os.nice, 0).result() for pool in (earlier, later)}

            with thread_priority.normal_priority():
                assert values() == {usual}
            assert values() == {max(usual, NICE)}


@pytest.mark.root
@pytest.mark.parametrize(("leader", "nice"), [("exec", SESSION_NICE), ("", 0)])
def test_only_a_session_of_our_own_yields(leader: str, nice: int) -> None:
    words = ["sh", "-c", f'{leader} "$@"; true', "sh", sys.executable, "-c", SESSION]
    printed = subprocess.check_output(words, start_new_session=True, text=True)
    assert printed.split() == [str(nice), "0"]


def test_sessions_share_one_weight() -> None:
    for sessions in (1, 2, 8, 16):
        assert sessions * 1.25 ** (SESSION_NICE - session_nice(sessions)) == pytest.approx(1, abs=0.12)
    assert session_nice(1000) == 19
