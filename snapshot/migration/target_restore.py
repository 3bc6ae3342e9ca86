"""The restore on a migration's target. restore/tree_restore.py has its phases, and target.py drives it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.criu.session import CriuSession
from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.files.descriptors import needs, node_findings
from cw_snapshot.snapshot.files.restore.backups import backup_name
from cw_snapshot.snapshot.files.restore.rules import FileAction, FilePolicy
from cw_snapshot.snapshot.files.take.required_paths import PathKind
from cw_snapshot.snapshot.findings import merge_similar, refusals
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, as_its_user
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, lstat_path
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.migration import file_changes
from cw_snapshot.snapshot.migration.file_changes import CreatedPath
from cw_snapshot.snapshot.migration.gpu_target import TargetGpus
from cw_snapshot.snapshot.migration.image_bundle import ImageBundle
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.migration.target_files import TargetFiles, raise_if_refused
from cw_snapshot.snapshot.process.launch import LaunchedTree
from cw_snapshot.snapshot.restore.errors import RestoreRefusedError
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore


class TargetRestore(TreeRestore):
    """The restore of a tree on a migration's target. It does not touch files that the source may still be
    using, and records the files that it creates, so that an abort can remove them.
    """

    sockets: tuple[str, ...] = ()
    """The paths of the unix sockets that the source may still use. criu binds these in a temporary folder."""
    created_paths: tuple[CreatedPath, ...] = ()
    into: Placeholder | None = None
    _record: Callable[[PausedTree], None]
    """Saves what has to be undone if we die; set by :meth:`prepare_reversibly`."""

    def load(self, bundle: ImageBundle, files: TargetFiles, *, running: bool, first: bool) -> None:
        """Write out the criu images that the migration's source has sent, and decide for each of the job's
        files whether to use this node's copy, write it or refuse. It takes the place of a normal restore's
        :meth:`plan`.

        :param running: the job has run on the source since this dump.
        :param first: no earlier dump has been checked.
        """
        bundle.write_images(self.images)
        files.carried |= bundle.carried
        records = self._files.plan_container(FilePolicy.REWIND)
        decisions = files.decide(records, self._metadata, running=running)
        raise_if_refused(self._files.complete_decisions(decisions, only_changes=not first))
        created_files = self._files.created_files
        self._require_trust(self._target.plan_needs_trust(self._metadata, created_files, self.owner))
        # Refuse as early as possible, at the first dump. prepare() checks the images of a later one.
        if first:
            self._check_first_dump(files)

    def _check_first_dump(self, files: TargetFiles) -> None:
        """Refuse if this node can't restore the images. On the host, also write the libraries' copies."""
        self._require_trust(self._target.images_need_trust(self.images, self.owner))
        needed = needs.from_images(self.images)
        obstacles = refusals(self._target.findings())
        with self._target.network():
            obstacles += [*node_findings.findings(needed, self._target.root), *self._kernel.plan()]
        obstacles += self._files.lock_conflicts(needed.locks)
        if obstacles:
            raise RestoreRefusedError(evidence=[str(finding) for finding in merge_similar(obstacles)])
        if self._target.root == ROOT:  # to refuse before the pause; prepare() checks again
            self._check_folder_positions()
            self._library_copies.write_copies(self._files.decisions, files.write_file, self.images)

    def write_directly(self) -> PageStaging:
        """Return what writes arriving pages straight into the processes. Call it after :meth:`skeleton`,
        instead of :meth:`start` before it.
        """
        self._staging = PageStaging([], self._criu)
        self._staging.attach_processes(self._process_sinks)
        return self._staging

    def prepare_reversibly(self, files: TargetFiles, record: Callable[[PausedTree], None]) -> None:
        """Put the job's files in place as a restore does (:meth:`prepare`), and call `record` with what is
        needed to undo that if the migration aborts.
        """
        root = self._target.root
        planned = set()
        for decision in (*self._files.decisions, *self._files.place_decisions, *self._files.closed.decisions):
            if decision.creates and decision.act is not FileAction.REDIRECT:
                path = decision.record.path
                backup = backup_name(path, self._name, root) if decision.act is FileAction.REWRITE else ""
                planned.add(CreatedPath(path, decision.inode, backup))

        self._files.reversible = True
        self._files.arrived = files.arrived
        try:
            self.prepare(files.write_file, self._name)
        finally:
            # prepare() may have failed halfway. A path was really created if its inode has changed.
            for candidate in planned:
                with suppress(OSError):
                    inode = lstat_path(candidate.path, root).st_ino
                    if inode != candidate.inode:
                        self.created_paths += (candidate._replace(inode=inode),)

        self.sockets = tuple(place.path for place in self._files.places if place.need is PathKind.SOCKET)
        if self.sockets and isinstance(root, ContainerRoot):  # the source can share only its volumes
            container_areas = areas.of_container(root)
            self.sockets = tuple(path for path in self.sockets if not container_areas.is_stored(path))
        self._record = record
        if self.launched is not None:
            self._record_and_divert(self.launched)

    def _launch(self, choose_last_pid: Callable[[set[int], int], int]) -> CriuSession:
        session = super()._launch(choose_last_pid)
        assert self.launched is not None
        self._record_and_divert(self.launched)  # without a pre-copy, criu starts after the files are made
        return session

    def _record_and_divert(self, launched: LaunchedTree) -> None:
        """Save what an abort has to undo, then make criu bind the job's unix sockets beside their paths."""
        if self.sockets or self.created_paths:
            init = procfs.read_stat(launched.init)
            without_processes = PausedTree(procfs.boot_id(), init.pid, init.starttime, processes=())
            self._record(self._with_file_changes(without_processes))
        for path in self.sockets:
            file_changes.divert_socket(path, self._access.who, self._target.root)

    def detach_paused(self, gpus: TargetGpus) -> PausedTree:
        tree = self.detach()
        gpus.restore(tree, self._metadata)
        stopped = frozenset(
            member.pid for member in tree.living if member.ns_pid in self._metadata["stopped_before"]
        )
        paused = PausedTree.of(replace(tree, stopped_before=stopped), self._limits.go, table=self._table)
        return self._with_file_changes(paused)

    def _with_file_changes(self, paused: PausedTree) -> PausedTree:
        return replace(
            paused, sockets=self.sockets, made=self.created_paths, owner=self._access.who, into=self.into
        )

    def undo_container_files(self) -> None:
        self._files.abort()

    def abort(self) -> None:
        super().abort()
        root = self._target.root
        file_changes.drop_sockets(self.sockets, self._access.who, root)
        as_its_user(root, partial(file_changes.undo, self.created_paths, root))
