"""Choosing where a take reads the pages of one task.

Most are read from its shadow after the pause. Mappings that a fork does not copy (MADV_DONTFORK,
MADV_WIPEONFORK, private huge pages of hugetlbfs, which a copy-on-write fault takes away from the shadow) are
read while the task is stopped. A task without a shadow is copied whole while criu holds it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cached_property
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.images import Vma
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.snapshot.memory.pages import ProcessPages, SavedRegion, save_regions
from cw_snapshot.snapshot.memory.shadows import vm_flags
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowDiedError
from cw_snapshot.snapshot.memory.shadows.sources import CopiedPages, StreamSource


class TaskMemory:
    """The memory of one stopped and dumped process, and where a take reads each part of it.

    :param folder: criu's images.
    :param stopped_only: its mappings that a fork does not copy, and that must therefore be read in the pause,
        as known before the stop. Comparing the shadow with the images reveals any others.
    """

    def __init__(self, member: TreeProcess, folder: Path, stopped_only: Collection[tuple[int, int]]) -> None:
        self.member = member
        self._folder = folder
        self._stopped_only = frozenset(stopped_only)
        self._saved: list[SavedRegion] = []
        self._copied: CopiedPages | None = None

    def read_while_stopped(self) -> None:
        """Read the mappings that a fork does not copy. A take normally reads no other memory in the pause."""
        if self._stopped_only:
            self._saved = save_regions(self.member.pid, sorted(self._stopped_only))

    @cached_property
    def mappings(self) -> list[Vma]:
        """All memory mappings of the process, from criu's image."""
        return images.vmas(self._folder, self.member.ns_pid)

    def _forkable(self) -> list[tuple[int, int]]:
        spans = ((vma.start, vma.end) for vma in self.mappings if vma.is_stored)
        return [span for span in spans if span not in self._stopped_only]

    def copy_while_held(self) -> None:
        """Copy all pages of a task that has no shadow. The pause lasts as long as the copy."""
        self._patch_flags(procfs.vm_flags(self.member.pid))
        self._copied = CopiedPages(ProcessPages(self.member.pid, self._forkable(), saved=self._saved))

    def _patch_flags(self, flags: vm_flags.Flags) -> None:
        vm_flags.patch_from_shadow(self._folder, self.member.ns_pid, flags, self._stopped_only)

    def source(
        self, shadow: int, still_valid: Callable[[], bool], release: Callable[[], None]
    ) -> StreamSource:
        """Return a reader of the process's private pages as they were in the pause. It reads from the shadow
        or, if there is none, from the copy that we made in the pause.

        :param shadow: pid of the process's shadow; ignored if its pages were copied.
        :raises ShadowDiedError: the shadow is dead already.
        :raises MappingChangedError: the shadow's mappings differ from the dumped ones in a way that we can't
            correct.
        """
        if self._copied is not None:
            return self._copied
        flags = procfs.vm_flags(shadow)
        if not still_valid():  # a dead shadow shows no mappings, without an error
            raise ShadowDiedError(pid=self.member.pid)
        self._patch_flags(flags)
        return ProcessPages(
            shadow, self._forkable(), saved=self._saved, still_valid=still_valid, release=release
        )
