"""Follows a task's output to the files and programs that get it.

The output passes through Slurm, and a part of it is on its way at any instant. So a file that it fills has no
exact size at a snapshot, and after a requeue the script may empty that file. A program that reads it would
start again, and get only the rest. Both are harmless for a log. Otherwise the step is not protected.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from posixpath import basename

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.slurm.node import containers
from cw_snapshot.snapshot.files.changes import harmless
from cw_snapshot.snapshot.files.kinds import LOG_NAME
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import procfs

LOG_FILTERS = ("tee", "cat", "grep", "sed", "tr", "ts", "logger")
ANY_SIZE = -1
_STDOUT = 1
_STDERR = 2
_PLAIN_TEXT = re.compile(r"[^.]*|.*\.(txt|[\d_-]+)", re.IGNORECASE | re.DOTALL)
_SAYS_LOG = re.compile(
    r"[/_.-](logs?/[^/]*|(logs?|err|errors?|stdout|stderr)[\d_.-]*(\.txt)?)$", re.IGNORECASE
)
"""Finds `logs/run.txt` and `error_7.txt`, but not `log_probs.txt`."""


@dataclass(frozen=True, slots=True)
class OutputFile:
    """A regular file that a process has open for writing."""

    path: str
    size: int
    owner: int
    appends: bool


@dataclass(slots=True)
class StepOutputs:
    """Where the output of a step's tasks on this node goes. For a batch script, also that of its sruns."""

    logs: dict[str, int] = field(default_factory=dict)
    """As `StepOnNode.logs`."""
    reason: UnprotectedReason | None = None


def find(daemon: int, tasks: list[int], uid: int, *, is_batch: bool) -> StepOutputs:
    """:param daemon, tasks: the pids of a step's slurmstepd, and of its children."""
    if not tasks:
        return StepOutputs()
    search = _OutputSearch(environment_of(tasks[0]))
    for task in tasks:
        for file in filter(None, (_file_at(task, _STDOUT), _file_at(task, _STDERR))):
            if is_batch:
                search.add_log(file.path)
            else:
                search.add(file, is_slurms=True)
    # With `srun --label`, slurmstepd writes each task's file itself.
    for file in [] if is_batch else _own_files(daemon):
        if file.appends and file.owner == uid:
            search.add(file, is_slurms=True)
    search.follow(tasks[0], is_batch=is_batch)
    return search.outputs


class _OutputSearch:
    def __init__(self, variables: Mapping[str, str]) -> None:
        self.outputs = StepOutputs()
        self._variables = variables
        self._known: set[str] = set()
        self._job_ids = {variables.get(name, "") for name in ("SLURM_JOB_ID", "SLURM_ARRAY_JOB_ID")}

    def _has_job_id(self, path: str) -> bool:
        return not self._job_ids.isdisjoint(re.findall(r"\d+", basename(path)))

    def add_log(self, path: str, size: int = ANY_SIZE) -> None:
        self._known.add(path)
        # The same script gives other jobs, tasks and attempts such logs with other numbers.
        is_one_of_many = size == ANY_SIZE and self._has_job_id(path)
        self.outputs.logs[harmless.with_any_numbers(path) if is_one_of_many else path] = size

    def add(
        self, file: OutputFile, *, is_slurms: bool = False, has_errors: bool = False, writer: int = 0
    ) -> None:
        """Enter a file as a log, or as the reason against protecting the step.

        :param is_slurms: `srun --output` or `--error` names it.
        :param has_errors: it also gets the step's stderr, with Slurm's own messages.
        :param writer: a process whose variables may declare it harmless.
        """
        path = file.path
        if path in self._known:
            return
        variables = environment_of(writer) if writer else self._variables
        declared = variables.get(harmless.VARIABLE, "")
        is_named_so = LOG_NAME.search(basename(path)) or path.endswith(".out")
        is_text = bool(_PLAIN_TEXT.fullmatch(basename(path)))
        is_like_slurms_own = (is_slurms or has_errors) and self._has_job_id(path)
        seems_log = is_text and (_SAYS_LOG.search(path) or is_like_slurms_own)
        if is_named_so or seems_log or harmless.is_declared(path, declared):
            self.add_log(path)
        elif is_text and has_errors and file.appends:
            # If it has results after all, they stay whole unless the script empties it.
            self.add_log(path, file.size)
        else:
            self._object("output", path)

    def _object(self, code: str, evidence: str) -> None:
        self.outputs.reason = self.outputs.reason or UnprotectedReason(code, evidence)

    def follow(self, task: int, *, is_batch: bool) -> None:
        """Follow the output of each srun of a batch script, and of each container that a task has started."""
        names = containers.around_containers(task)
        for pid, name in names.items():
            with dropping(OSError, procfs.ProcessGoneError):  # it has exited
                is_srun = is_batch and name == "srun"
                for file in _own_files(pid) if is_srun else ():
                    self.add(file, is_slurms=True, writer=pid)
                is_container = name == containers.FRONT
                if is_srun or (is_container and _target(pid, _STDOUT) != _target(task, _STDOUT)):
                    self._follow_pipeline(pid, names)

    def _follow_pipeline(self, source: int, names: Mapping[int, str]) -> None:
        has_errors = _target(source, _STDERR) == _target(source, _STDOUT)
        errors = _file_at(source, _STDERR)
        if errors and not has_errors:
            self.add_log(errors.path)
        writers = [source]
        for writer in writers:
            files = [_file_at(writer, _STDOUT), *(_own_files(writer) if writer != source else ())]
            for file in filter(None, files):
                self.add(file, has_errors=has_errors, writer=source)
            for reader in _readers_of(writer, names):
                if names[reader] not in LOG_FILTERS:
                    self._object("piped-output", names[reader])
                elif reader not in writers:
                    writers.append(reader)


def _target(pid: int, fd: int) -> str:
    with dropping(OSError):
        return os.readlink(procfs.PROC / f"{pid}/fd/{fd}")
    return ""


def _file_at(pid: int, fd: int) -> OutputFile | None:
    path = _target(pid, fd)
    is_kernels = path.startswith(KERNEL_FS_PREFIXES) or path.endswith(" (deleted)")
    if not path.startswith("/") or is_kernels:
        return None
    with dropping(OSError, IndexError):  # it has been closed
        flags = int(procfs.fdinfo(pid, fd).split()[3], 8)  # it begins with "pos: N flags: OCTAL"
        shown = os.fsencode(path).decode(errors="replace")
        if flags & os.O_ACCMODE != os.O_WRONLY:
            return None
        try:
            entry = (procfs.PROC / f"{pid}/fd/{fd}").stat()
        except PermissionError:  # a user's FUSE mount refuses root
            return OutputFile(shown, 0, -1, appends=False)
        if stat.S_ISREG(entry.st_mode):
            return OutputFile(shown, entry.st_size, entry.st_uid, bool(flags & os.O_APPEND))
    return None


def _own_files(pid: int) -> Iterator[OutputFile]:
    """Yield the files that a process has opened itself. A script passes on others, as after `exec 9>lock`."""
    with dropping(OSError, procfs.ProcessGoneError):
        parent = procfs.read_stat(pid).ppid
        for descriptor in procfs.descriptors(pid):
            is_own = descriptor.fd > _STDERR and descriptor.target != _target(parent, descriptor.fd)
            file = _file_at(pid, descriptor.fd) if is_own and descriptor.target.startswith("/") else None
            if file:
                yield file


def _readers_of(writer: int, names: Mapping[int, str]) -> Iterator[int]:
    pipe = _target(writer, _STDOUT)
    for pid in names if pipe.startswith("pipe:") else ():
        with dropping(OSError, procfs.ProcessGoneError):
            ends = [descriptor.fd for descriptor in procfs.descriptors(pid) if descriptor.target == pipe]
            # The link has the permissions of its descriptor (proc(5)).
            if any((procfs.PROC / f"{pid}/fd/{fd}").lstat().st_mode & stat.S_IRUSR for fd in ends):
                yield pid
