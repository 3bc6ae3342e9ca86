"""Runs inside the machine: kill criu after it has dumped the given pid, so that the guard repairs the job."""

import os
import signal
import sys
from contextlib import suppress
from datetime import timedelta

from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, take_limits
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.session import CriuDiedError
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.take.tree_take import TreeTake

pid = int(sys.argv[1])
limits = take_limits(DeadlineInputs(2, 0), timedelta(minutes=1), stop=False)
take = TreeTake(tree.find(pid), criu=find_criu(), name="doomed", limits=limits)
take.open()
take.stop()
take.skeleton()
criu = int(procfs.status(pid)["TracerPid"])
assert criu
os.kill(criu, signal.SIGKILL)
with suppress(CriuDiedError):
    take.abort()
