"""Put back the checkpoints that restores have set aside, before a job starts from the beginning.

A restore can move away the checkpoint files that the job itself wrote after the snapshot. A job that starts
afresh will look for its newest checkpoint, and one of those may be the only one that it has.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.local import JobStore, read_records
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.later.moves import CheckpointMoves
from cw_snapshot.snapshot.files.later.rewinds import RewoundFiles
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, of_container
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.process.launch import JobUser
from cw_snapshot.snapshot.runtimes.container import Container


def put_back(
    store: JobStore, job: str, folder: str, command: Sequence[str], user: JobUser | None
) -> list[str]:
    """Put the checkpoints back with the user's rights, and return a line of text about each."""
    credentials = Credentials(user.uid, user.gid, tuple(user.groups)) if user and user.uid else None
    earlier_folders = [view.record.folder for view in read_records([job], store.find)]
    with dropping(OSError):  # no reason to keep a job from starting
        return CheckpointMoves(job, [folder, *earlier_folders], command, ROOT, credentials).put_back()
    return []


def put_back_in_container(job: str, standby: int, container: Container, command: Sequence[str]) -> list[str]:
    """As :func:`put_back`, in the container of the standby with this pid. Also give the job the files back
    that restores have cut or replaced.
    """
    from cw_snapshot.snapshot.containers.namespaces import root_of  # late, because `run` does not need it

    with dropping(OSError, CwError):
        root = root_of(standby, container)
        working = working_folder(standby)
        user = of_container(root)
        lines = CheckpointMoves(job, [working], command, root, user).put_back()
        return lines + RewoundFiles(job, working, root, user).give_back()
    return []


def working_folder(pid: int) -> str:
    """Return a process's working folder, as that process sees it; "" if it has exited."""
    with dropping(OSError):
        return os.readlink(procfs.PROC / str(pid) / "cwd")
    return ""
