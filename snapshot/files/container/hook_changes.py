"""Distinguishes the files that a runtime's hooks wrote into a container from those that the job wrote. No
I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from cw_snapshot.snapshot.files.container.changes_format import ChangeEntry, ChangeType
from cw_snapshot.snapshot.runtimes import injected_files

_HOOKS_NS = 60 * 10**9
"""The time within which all OCI hooks of a container are assumed to run, in nanoseconds. If the mtime of the
container's ld.so.cache is this close to that of a file which a hook wrote, a hook may have written the cache
too.
"""


def written_by_hooks(entries: Mapping[str, ChangeEntry], held: Collection[str]) -> set[str]:
    """Of the paths that a container has written (`entries`), return those that its runtime's OCI hooks wrote,
    not the job. A take leaves them out, and a restore ignores them in older snapshots.

    :param held: the files that the job has open or mapped. They must be restored, whoever wrote them.
    """
    hook_paths = {
        path
        for path, entry in entries.items()
        if injected_files.is_hook_file(path, entry.target if entry.type is ChangeType.SYMLINK else "")
    }
    if not hook_paths:
        return hook_paths
    hook_times = [entries[path].mtime_ns for path in hook_paths]
    job_input_times = [
        entry.mtime_ns
        for path, entry in entries.items()
        if path not in hook_paths and injected_files.is_linker_input(path)
    ]
    # A job that has run ldconfig itself needs the result, or its programs won't find their libraries. So a
    # cache counts as the hooks' only if it is older than all that the job wrote for ldconfig to read.
    for path in filter(injected_files.is_linker_cache, entries):
        cache_time = entries[path].mtime_ns
        written_with_hooks = any(abs(cache_time - time) < _HOOKS_NS for time in hook_times)
        if written_with_hooks and all(cache_time < time for time in job_input_times):
            hook_paths.add(path)
    needed = {*held, *(entry.target for entry in entries.values() if entry.type is ChangeType.HARDLINK)}
    return {path for path in hook_paths if path not in needed or injected_files.is_hook_folder(path)}
