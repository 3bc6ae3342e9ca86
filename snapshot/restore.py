"""Restoring one tree: from images in memory to running tasks.

    plan      refuse with reasons before anything is made
    prepare   images into a folder, files of the job repaired
    skeleton  criu rebuilds the tree below a fresh cw-init and waits in post-restore; no connection sends
    unlock    connections may send: the other ends exist
    sinks     where the pages go, while criu holds every task
    go        criu detaches, the tasks come back stopped, SIGCONT
    release   only if GPUs were used: calls to them and threads resume

Pages are poured inside criu's post-restore hold and never later: once criu detaches, a pending SIGCHLD pushes
a frame on the stack, the poured stack overwrites it, and the process jumps into garbage (research: every run
with DataLoader workers crashed).
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot import mended_images, platform_facts, privileges
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.binary import LOG_LEVEL, Criu
from cw_snapshot.snapshot.criu.options import NO_BREAKPOINTS, restore_options
from cw_snapshot.snapshot.criu.session import CriuSession, RestoringCriuDiedError
from cw_snapshot.snapshot.describe import BEGAN
from cw_snapshot.snapshot.files import ghosts, place_evidence, place_restore
from cw_snapshot.snapshot.files.opened import OpenedFiles
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore import PourFile, apply, edit_images
from cw_snapshot.snapshot.files.rules import Decision, FilePolicy
from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.files.survey import decide_all, outputs_of, refuse_if_needed
from cw_snapshot.snapshot.findings import Finding, refusals, together
from cw_snapshot.snapshot.guard import Guard
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.launch import OFFERED_STDIO, Launched, host_pid, launch_restorer
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory.pages import Kept, ProcessSink
from cw_snapshot.snapshot.network import listening
from cw_snapshot.snapshot.network import lock as network_lock
from cw_snapshot.snapshot.network.addresses import AddressMap, rewrite
from cw_snapshot.snapshot.phases import RestoreLimits
from cw_snapshot.snapshot.skeleton import (
    append_to_log,
    come_back_stopped,
    forget_death_signal,
    list_pages_of_all,
    outside_pipes,
    pid_floor,
    rseq_areas,
    used_pids,
)
from cw_snapshot.snapshot.work_folder import WorkFolder

_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "XDG_RUNTIME_DIR": "/run"}


_NOWHERE = Path(os.devnull)


class RestoreRefusedError(CwError):
    """The snapshot can't be restored on this machine; nothing was started.

    Fix: see each finding.
    """

    exit_code = ExitCode.REFUSED


class TasksNotStoppedError(CwError):
    """Restored tasks did not come back stopped; the half-made tree was removed.

    Fix: report it with criu's log.
    """

    exit_code = ExitCode.ABORTED


class NodeRestore:
    """One restore of one tree.

    :param metadata: what :func:`cw_snapshot.snapshot.describe.metadata` wrote at the take.
    :param name: this restore's name, unique on the node; names its work folder.
    :param log: replaces stdout and stderr that were pipes to the outside.
    :param status: file that cw-init writes when the job has ended.
    :param addresses: maps the earlier allocation's addresses to new ones.
    :param until: the job is killed when the process with this pid exits.
    :param user: as in :func:`privileges.owner_of`.
    :param number: of the tree in its job.
    :param trust: grant whatever uids, capabilities and modes the snapshot asks for.

    `name`, `log`, `status` and `limits` may be left out for a plan only.
    """

    def __init__(
        self,
        metadata: Mapping[str, Any],
        *,
        criu: Criu,
        name: str = "",
        log: Path = _NOWHERE,
        status: Path = _NOWHERE,
        limits: RestoreLimits | None = None,
        guard_log: Path = _NOWHERE,
        log_level: int = LOG_LEVEL,
        addresses: AddressMap | None = None,
        until: int | None = None,
        user: str | None = None,
        trust: bool = False,
        number: int = 0,
    ) -> None:
        self._metadata = metadata
        self._until = until
        self._user = user
        self._trust = trust
        self._number = number
        self._pids: dict[int, int] = {}
        """Maps the pids in the images to pids in our namespace."""
        self._addresses = addresses or AddressMap({})
        self._criu = criu
        self._name = name
        self._work: WorkFolder | None = None
        self._limits = limits or RestoreLimits(timedelta(), timedelta())
        self._output = log
        self._guard_log = guard_log
        self._log_level = log_level
        self._guard: Guard | None = None
        self._went = False
        self._locked = False
        self._status = status
        self._files = [FileRecord.from_json(record) for record in metadata["files"]]
        self._decisions: list[Decision] = []
        self._places = place_evidence.of_metadata(metadata)
        self._place_decisions: list[Decision] = []
        self._image_sinks: list[FileSink] = []
        self._ghosts: list[Path] = []
        self._sinks: list[ProcessSink] = []
        self._session: CriuSession | None = None
        self.launched: Launched | None = None
        self.notes: list[str] = []
        self.uses_log = False
        """Whether `log` receives output that used to go to a pipe outside the tree."""

    @property
    def _images(self) -> Path:
        assert self._work is not None, "image_sinks() comes first"
        return self._work.path / "images"

    @property
    def log(self) -> Path | None:
        """criu's log, until :meth:`end`."""
        return self._images / "restore.log" if self._work is not None else None

    @property
    def owner(self) -> int:
        """The uid of the job's recorded owner."""
        return privileges.owner_of(self._metadata, self._user)

    def _need_trust(self, lines: Sequence[str]) -> None:
        if lines and not self._trust:
            raise privileges.NotTrustedError(owner=self.owner, evidence=sorted(set(lines)))

    def plan(
        self, policy: FilePolicy, redirect_to: Path | None = None
    ) -> tuple[list[Finding], list[Decision]]:
        """Return the plan, or raise :class:`RestoreRefusedError` / `FilesDifferError`. Nothing is changed."""
        findings = platform_facts.differences(self._metadata["platform"], self._criu)
        # The job shares the same things with us as at the take; its network is always ours.
        sockets = [{**s, "local": self._addresses.source_text(s["local"])} for s in self._metadata["sockets"]]
        findings += listening.findings(sockets)
        if bad := refusals(findings):
            raise RestoreRefusedError(evidence=[str(f) for f in together(bad)])
        self._decisions = decide_all(
            self._files,
            policy,
            redirect_to=redirect_to,
            own_log=str(self._output),
            outputs=outputs_of(self._metadata["stdio"]),
        )
        self._place_decisions = place_restore.decide_all(self._places)
        decisions = [*self._decisions, *self._place_decisions]
        refuse_if_needed(decisions)
        made = [d.record for d in self._decisions if d.creates and not d.record.our_launcher]
        self._need_trust(privileges.of_plan(self._metadata, made, self.owner))
        return findings, decisions

    def image_sinks(self, streams: Mapping[str, int]) -> dict[str, FileSink]:
        """Sinks for the streams that are criu's images; `streams` gives their sizes."""
        self._work = WorkFolder(self._name)
        self._guard = Guard(self._work, "restore", os.getpid(), give_up=self._limits.go, log=self._guard_log)
        self._images.mkdir(mode=0o700)
        folders = {"image": self._images, family_images.FOLDER: self._images / family_images.FOLDER}
        made = {}
        for name, size in streams.items():
            kind, _, file_name = name.partition("/")
            if folder := folders.get(kind):
                folder.mkdir(mode=0o700, exist_ok=True)
                made[name] = FileSink(folder / Path(file_name).name, size)
        family_images.link(self._images)
        self._image_sinks = list(made.values())
        return made

    def prepare(self, pour: PourFile, redirect_to: Path | None, tag: str) -> None:
        """Repair the job's files and adapt the images to them."""
        for sink in self._image_sinks:
            sink.close()
        self._need_trust(privileges.of_images(self._images, self.owner))
        ghosts.set_apart(self._images, self._number)
        self._ghosts = ghosts.names(self._images)
        ghosts.remove(self._ghosts)  # left by a killed restore
        place_restore.make(self._places, self._place_decisions, self.notes)
        edits = apply(
            self._decisions,
            pour=pour,
            redirect_to=redirect_to,
            tag=tag,
            notes=self.notes,
            own=self._status.parent,
        )
        edit_images(self._images, edits)
        self.notes += mended_images.before_restore(self._images)
        place_restore.forget_modes(self._images)
        forget_death_signal(self._images)
        come_back_stopped(self._images)
        list_pages_of_all(self._images)
        rewrite(self._images, self._addresses)

    def skeleton(self) -> None:
        """Let criu rebuild the tree and hold it at post-restore."""
        opened = OpenedFiles(self._images, self._files)
        pipes = outside_pipes(self._images, self._metadata["stdio"])
        outputs = {pipe for pipe, fd in pipes.items() if fd}
        self.uses_log = bool(outputs)
        append_to_log(self._images, outputs)
        tasks = images.tasks(self._images)
        used = used_pids(self._images)
        images_fd = os.open(self._images, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        guard = self._guard
        assert guard is not None, "image_sinks() comes first"
        guard.table(images.run_id(self._images))
        self._locked = True
        network_lock.lock(self._images)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self.launched = launch_restorer(
                self._criu.command("swrk", str(theirs.fileno())),
                environment={**_ENVIRONMENT, **NO_BREAKPOINTS, BEGAN: str(self._metadata.get("began", ""))},
                pass_fds=[theirs.fileno(), images_fd],
                log=self._output,
                status=self._status,
                root=tasks[0].ns_pid,
                last_pid=pid_floor(used, procfs.pid_max()),
                until=self._until,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
            os.close(images_fd)
        guard.root(self.launched.init)
        self._session = CriuSession(
            ours, what="restore the job", log=self._images / "restore.log", death=RestoringCriuDiedError
        )
        options = restore_options(images_fd, shell_job=self._metadata["shell_job"], log_level=self._log_level)
        for pipe, fd in pipes.items():
            options.inherit_fd.add(key=pipe, fd=OFFERED_STDIO + fd)
        self._session.request("RESTORE", options)
        self._session.until("post-restore", self._limits.skeleton)
        restored = tree.find(host_pid(self.launched.init, tasks[0].ns_pid))
        self._pids = {m.ns_pid: m.pid for m in restored.members}
        opened.check(self._pids)

    def unlock(self) -> None:
        """Unlock the connections. Call it as soon as the other ends exist: while they are locked, the
        kernel's retransmission backoff keeps growing."""
        network_lock.unlock(self._images)
        self._locked = False

    def sinks(self) -> dict[str, ProcessSink]:
        """Where the pages of each process go, by stream name."""
        made = {}
        for task in images.tasks(self._images):
            if images.has_memory(self._images, task.ns_pid):
                kept = [Kept(start, size) for start, size in rseq_areas(self._images, task)]
                mappings = images.vmas(self._images, task.ns_pid)
                sink = ProcessSink(self._pids[task.ns_pid], mappings, kept)
                made[f"pages/{task.ns_pid}"] = sink
        self._sinks = list(made.values())
        return made

    def go(self) -> int:
        """Let the job run. Returns the pid of its root as we see it."""
        assert self._session is not None and self.launched is not None
        for sink in self._sinks:
            sink.close()
        self._sinks = []
        self._session.answer(True)
        self._session.finish(self._limits.go)
        try:
            root = host_pid(self.launched.init, images.tasks(self._images)[0].ns_pid)
            restored = tree.find(root)
            self._wait_stopped(restored.living)
        except procfs.ProcessGoneError as error:
            raise TasksNotStoppedError(evidence=[error.message]) from error
        self._let_go(restored)
        self._went = True
        return root

    def release(self) -> None:
        """After :meth:`go` on all trees, resume anything that waited for the others. A no-op here."""

    def _let_go(self, restored: tree.Tree) -> None:
        stopped_before = {m.pid for m in restored.living if m.ns_pid in self._metadata["stopped_before"]}
        tree.go(restored.members, frozenset(stopped_before))

    def _wait_stopped(self, members: Sequence[tree.Member]) -> None:
        deadline = time.monotonic() + self._limits.go.total_seconds()
        while any(procfs.read_stat(m.pid).state not in "Tt" for m in members):
            if time.monotonic() > deadline:
                states = [f"pid {m.pid} is {procfs.read_stat(m.pid).state}" for m in members]
                raise TasksNotStoppedError(evidence=states)
            time.sleep(0.0005)

    def end(self) -> None:
        """Remove the work files; the job is not touched. Until then the guard would kill it."""
        if self._went and self._guard is not None:
            self._guard.went()
        if self._session is not None:
            self._session.close()
            self._session = None
        if self._work is not None:
            self._work.remove()
            self._work = None
        if self._guard is not None:
            self._guard.close()
            self._guard = None

    def abort(self) -> None:
        """Remove the half-made tree by killing its cw-init."""
        self._went = False
        for sink in self._sinks:
            sink.close()
        if self.launched is not None:
            with suppress(ProcessLookupError):
                os.kill(self.launched.init, signal.SIGKILL)
            self._wait_gone(self.launched.init)
        if self._locked:
            with suppress(network_lock.NetworkLockFailedError):
                self.unlock()
        ghosts.remove(self._ghosts)
        self.end()

    def _wait_gone(self, pid: int) -> None:
        deadline = time.monotonic() + self._limits.go.total_seconds()
        while time.monotonic() < deadline:
            try:
                if procfs.read_stat(pid).state in "ZX":
                    return
            except procfs.ProcessGoneError:
                return
            time.sleep(0.005)
