"""A writer of a take's pages whose buffers grow and shrink with its share of the memory that all takes on the
machine may use.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress

from cw_snapshot.coordinator.dataplane.memory_budget import MemoryShare
from cw_snapshot.snapshot.kernel import work_folder
from cw_snapshot.storage.write.writer import TreeWriter

RENEW_SECONDS = 0.2


class MemorySharingWriter(TreeWriter):
    """A `TreeWriter` that keeps its buffers within its fair share of the memory that all takes on the machine
    may use. Call :meth:`share` before writing anything.
    """

    _sharing: threading.Thread | None = None

    def share(self, owner: str, budgets: Mapping[str, int]) -> None:
        """From now on, keep this writer's buffers within the owner's fair share of the memory for all takes.

        :param budgets: the bytes that all takes together may use, for each memory cgroup and for the machine.
        """
        try:
            share = MemoryShare(work_folder.private_base_folder(), owner, budgets)
        except (OSError, work_folder.UnsafeTmpfsError):
            # A take's preflight reports that. The writer also works without a share.
            return
        self._closed = threading.Event()
        self.resize(0)  # until it has claimed more
        self._renew(share)
        self._sharing = threading.Thread(target=self._follow, args=(share,), name="cw-share", daemon=True)
        self._sharing.start()

    def close(self) -> None:
        super().close()
        if self._sharing is not None:
            self._closed.set()
            self._sharing.join()
        self.resize(0)  # free the buffers now: this object may live on until an upload ends

    def _renew(self, share: MemoryShare) -> None:
        with suppress(OSError):  # out of descriptors: the last share stands
            self.resize(share.renew(self.buffer_bytes))

    def _follow(self, share: MemoryShare) -> None:
        while not self._closed.wait(RENEW_SECONDS):
            self._renew(share)
        share.close()
