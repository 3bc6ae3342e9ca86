"""What a move sends of a real parent and child while the kernel seems to move their pages."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.migration.dirty_pages import PreCopyBaseline

pytestmark = pytest.mark.root

MIB = 1 << 20
FORKED = """
import os, sys
shared = os.urandom(32 << 20)
if os.fork() == 0:
    own = os.urandom(8 << 20)
    print(os.getpid(), flush=True)
    sys.stdin.read()
else:
    os.wait()
"""


@pytest.fixture
def baseline():
    """The two stand in for their shadows: they sleep."""
    with subprocess.Popen([sys.executable, "-S", "-c", FORKED], stdin=-1, stdout=-1) as parent:
        child = int(parent.stdout.readline())
        made = PreCopyBaseline({1: parent.pid, 2: child})
        try:
            yield made
        finally:
            made.close()
            os.kill(child, signal.SIGKILL)


def test_pages_that_the_kernel_moves_are_sent_once(baseline: PreCopyBaseline, monkeypatch) -> None:
    read, readings = Pagemap.frames, []

    def moving(self, runs):
        """All pages are on their way at the second reading, and in other frames afterwards."""
        readings.append(frames := read(self, runs))
        return frames * (len(readings) != 2) + (frames != 0) * frames.dtype.type(len(readings) > 2)

    monkeypatch.setattr(Pagemap, "frames", moving)
    found = baseline.pre_copy_round({1: 0, 2: 1})
    assert [share[:2] for share in found.shares] == [(2, 1)]
    assert 8 * MIB <= sum(pages.bytes for pages in found.pages if pages.ns_pid == 2) < 12 * MIB
