"""What a take reads of the job's memory itself: the mappings' flags, and the pages that no shadow has.

The flags say, among other things, whether a fork copies a mapping. Reading them is slow, so it is done before
the pause. Later anonymous mappings, such as the driver's copy of GPU memory, are *guessed* to have
the usual flags. The guess is checked against the shadows (memory/shadows/vm_flags.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.memory.shadows import vm_flags
from cw_snapshot.snapshot.memory.shadows.task_memory import TaskMemory
from cw_snapshot.snapshot.memory.shadows.vm_flags import MappingInfo
from cw_snapshot.snapshot.preflight.job import headroom


class TakenMemory:
    """Call the methods in the order they are defined. Keys are pids in the job's namespace, and `folder` has
    criu's images.
    """

    def __init__(self) -> None:
        self.mappings: dict[int, MappingInfo] = {}
        self.tasks: dict[int, TaskMemory] = {}

    def inspect(self, member: TreeProcess) -> None:
        self.mappings[member.ns_pid] = vm_flags.inspect_mappings(member.pid)

    def update(self, processes: Sequence[ProcessInfo]) -> None:
        """Adopt newer facts. Only new processes, and those with unusual new mappings, are inspected again."""
        to_inspect = []
        for process in processes:
            old_info = self.mappings.pop(process.member.ns_pid, None)
            info = vm_flags.carry_over(old_info, process.mappings) if old_info else None
            if info:
                self.mappings[process.member.ns_pid] = info
            else:
                to_inspect.append(process.member)
        with ThreadPoolExecutor() as pool:
            readings = {member: pool.submit(vm_flags.inspect_mappings, member.pid) for member in to_inspect}
        for member, reading in readings.items():
            with suppress(procfs.ProcessGoneError):
                self.mappings[member.ns_pid] = reading.result()

    @property
    def files_written(self) -> set[str]:
        return {path for info in self.mappings.values() for path in info.files_written}

    @property
    def has_guesses(self) -> bool:
        return any(info.guessed for info in self.mappings.values())

    def write_flags(self, path: Path) -> int:
        """Write the table from which our plugin gives criu the mappings' flags, and return its descriptor."""
        return vm_flags.write_table(path, {pid: info.flags for pid, info in self.mappings.items()})

    def read_unforked(self, tree: Tree, folder: Path) -> None:
        """Read those pages of the stopped processes that their shadows will not have."""
        for member in tree.living:
            self._read_unforked(member, folder, self.mappings.get(member.ns_pid))

    def _read_unforked(self, member: TreeProcess, folder: Path, info: MappingInfo | None) -> None:
        memory = TaskMemory(member, folder, info.stopped_only if info else frozenset())
        memory.read_while_stopped()
        self.tasks[member.ns_pid] = memory

    def correct_guesses(self, tree: Tree, folder: Path, shadows: Mapping[int, int]) -> None:
        """If a shadow lacks a guessed mapping, read its real flags and its pages from the frozen process."""
        for member in tree.living:
            info = self.mappings.get(member.ns_pid)
            shadow = shadows.get(member.ns_pid)
            if not info or not info.guessed:
                continue
            if not shadow:  # its pages are copied from the process itself
                continue
            with suppress(procfs.ProcessGoneError, FileNotFoundError, ProcessLookupError):  # reported later
                if not vm_flags.fork_has_copied(member.pid, shadow, info.guessed):
                    actual = vm_flags.inspect_mappings(member.pid)
                    vm_flags.patch_from_process(folder, member.ns_pid, info.flags, actual.flags)
                    self._read_unforked(member, folder, actual)

    def copy_whole(self, tree: Tree, ns_pids: Sequence[int]) -> None:
        """Copy all pages of these frozen processes, which got no shadow."""
        headroom.require_room_for_copies(member.pid for member in tree.living if member.ns_pid in ns_pids)
        for ns_pid in ns_pids:
            self.tasks[ns_pid].copy_while_held()
