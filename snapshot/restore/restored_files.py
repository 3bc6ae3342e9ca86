"""Checking and recreating the files and folders that a tree needs, in each phase of its restore.

    plan          make a *decision* for each path: use it as it is, create or repair it, or refuse
    prepare       carry out the decisions, and adapt criu's images to them
    check_paths   just before criu runs: check that the job's owner may open what criu will open
    reconnect     once criu has made the processes
    abort, end    clean up

Each kind of path has a helper of its own, and this file only calls them in the right order. The attributes
in `RestoredFiles.__init__` list the kinds. docs/internals/job-files.md has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files import locked_files
from cw_snapshot.snapshot.files.access import access_modes, recreated_files
from cw_snapshot.snapshot.files.access.opened_files import OpenedFiles
from cw_snapshot.snapshot.files.access.owner import OwnerAccess
from cw_snapshot.snapshot.files.changes import footprint
from cw_snapshot.snapshot.files.changes.container_terms import resume_terms
from cw_snapshot.snapshot.files.changes.harmless import is_listed
from cw_snapshot.snapshot.files.changes.report import RestartSetting, tree_changes
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError, JobGap, TreeFileChanges
from cw_snapshot.snapshot.files.container.arrived_streams import ArrivedStreams
from cw_snapshot.snapshot.files.container.changes_format import KEY
from cw_snapshot.snapshot.files.container.changes_restore import RestoredChanges
from cw_snapshot.snapshot.files.container.resume_terms import ResumeTerms
from cw_snapshot.snapshot.files.container.standby_libraries import RestoredStandbyLibraries
from cw_snapshot.snapshot.files.descriptors import locks as held_locks
from cw_snapshot.snapshot.files.later.entries import STOPPED_KEY
from cw_snapshot.snapshot.files.libraries.container_inputs import ContainerInputCopies
from cw_snapshot.snapshot.files.libraries.restore import LibraryCopies
from cw_snapshot.snapshot.files.records import FileRecord, is_within, with_tmpdirs
from cw_snapshot.snapshot.files.restore import missing_paths, own_files, projected_volumes
from cw_snapshot.snapshot.files.restore.backups import FileRewind
from cw_snapshot.snapshot.files.restore.comparison import decide_all, outputs_of, refuse_if_needed
from cw_snapshot.snapshot.files.restore.file_changes import ImageEdit, WriteStoredFile, apply, edit_images
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy
from cw_snapshot.snapshot.files.special import ghosts, watches
from cw_snapshot.snapshot.files.take import required_paths, whole_digests
from cw_snapshot.snapshot.files.temporary.restore import RestoredTemporaryFiles, spare_files_in_use
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.images.edits import repairs
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.network.unix import datagram_peers
from cw_snapshot.snapshot.restore.losses import refusing_losses

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


def _refuse_changed_results(decisions: Iterable[FileDecision]) -> None:
    lines = {f"{decision.record.path}: {decision.why}" for decision in decisions if decision.rules_out_older}
    if lines:
        raise FilesChangedError(evidence=sorted(lines))


class RestoredFiles:
    """Plans and makes the changes to files and folders that one tree needs before criu can restore it. Call
    the methods in the order they are defined.

    :param access: the job's owner, and the root folder that the job will have.
    :param builds: where agents register the folders that they share with containers, each with a build of our
        preloaded libraries.
    :param library_copies: the snapshot's copies of the job's libraries. A migration's two dumps share them.
    :param setting: what has happened since the snapshot; None if nothing is known of that.
    """

    def __init__(
        self,
        metadata: TreeMetadata,
        access: OwnerAccess,
        builds: Path | None,
        library_copies: LibraryCopies,
        setting: RestartSetting | None = None,
    ) -> None:
        self._setting = setting or RestartSetting(JobGap(snapshot_at=0))
        self._harmless = footprint.harmless_files(metadata.get(footprint.KEY))
        self._library_copies = library_copies
        self._access = access
        root = access.root
        self._root = root
        self._metadata = metadata
        self._redirect_to: Path | None = None

        # What prepare() sets up for criu.
        self._datagram_peers: dict[int, bytes] = {}
        self.rewinds: list[FileRewind] = []
        """The files that it has cut or replaced."""
        self._ghosts: list[Path] = []
        """The temporary names under which criu recreates the job's open but deleted ("ghost") files."""
        self._recreated: recreated_files.RecreatedFiles | None = None
        """Makes criu create sockets and deleted files as the job's owner."""
        self._watch_substitutes: list[Path] = []
        """The empty files that we have created in place of missing files that the job watches."""

        # The job's paths, by kind.
        self._container_writes: RestoredChanges | None = None
        """The files that the job's old container had written. Its `held` are those open or mapped."""
        records = whole_digests.attach(map(FileRecord.from_json, metadata["files"]), metadata)
        self.records = with_tmpdirs(records, required_paths.tmpdirs_of(metadata))
        """The regular files that the job has open or mapped."""
        self.closed = RestoredTemporaryFiles(metadata, access)
        """The job's temporary files that it had closed."""
        self._input_copies = None
        """In a container with files of its own: the snapshot's copies of files that the job only reads."""
        if isinstance(root, ContainerRoot) and not root.is_nodes:
            self._input_copies = ContainerInputCopies(metadata, root, access)
        library_copies.add_metadata(metadata, self.records)
        self.places = required_paths.from_metadata(metadata)
        """The paths of the folders, FIFOs and sockets that the job needs."""
        self._input_folders: list[required_paths.RequiredPath] = []
        self._moved: dict[str, str] = {}
        """Maps paths of the old container to those in the new one, where they differ."""
        self._standby_libraries: RestoredStandbyLibraries | None = None
        """In a container: our own libraries, which the job has loaded from the folder of cw-standby."""
        if isinstance(root, ContainerRoot):
            # In a new container, projected volumes and our own libraries may be at other paths.
            paths = [record.path for record in self.records if not record.writable]
            paths += [place.path for place in self.places]
            self._standby_libraries = RestoredStandbyLibraries(metadata, self.records, root, builds)
            moved = projected_volumes.new_paths(paths, root) | self._standby_libraries.moved
            self._moved = moved
            self.records = [
                replace(record, path=moved.get(record.path, record.path)) for record in self.records
            ]
            self.places = [replace(place, path=moved.get(place.path, place.path)) for place in self.places]

        # The plan.
        self.reversible = False
        """Whether every file that :meth:`prepare` replaces must be kept, because a migration may abort."""
        self.arrived: ArrivedStreams | None = None
        """The files at rest that a container's migration has sent ahead."""
        self.decisions: list[FileDecision] = []
        self.place_decisions: list[FileDecision] = []
        self.findings: list[Finding] = []
        """The warnings that :meth:`plan` has found about restoring the job's closed files, and those that its
        container had written.
        """

    def plan(self, policy: FilePolicy, redirect_to: Path | None, own_log: str) -> list[FileDecision]:
        """Decide for each file and folder of the job whether the restore uses it as it is, recreates or
        repairs it, and return the decisions. Nothing is changed. Raises `FilesDifferError` or
        `FilesChangedError` if one of them prevents the restore.

        :param redirect_to: the folder for the job's copies under `--files redirect`.
        :param own_log: the path of the job's log on this node.
        """
        self._redirect_to = redirect_to
        records = self.plan_container(policy)
        gap = self._setting.gap
        snapshot_at = self._metadata.get(STOPPED_KEY, 0) / 1000 or gap.snapshot_at
        terms = ResumeTerms(
            self._metadata.get("began", 0),
            snapshot_at,
            gap.ended_at,
            lambda path: not self._is_harmless(path),
            FilesChangedError,
            gap.restarted_at if self._setting.replaces_servers else math.inf,
            self._setting.is_occupied,
        )
        self.closed.roll_back(
            policy, terms, [file.path for file in self.records] + [place.path for place in self.places]
        )
        file_decisions = self._decide(records, policy, own_log, job_runs=self._setting.is_occupied)
        decisions = self.complete_decisions(file_decisions)
        _refuse_changed_results(decisions)
        refuse_if_needed(decisions)
        return decisions

    def changes(self) -> TreeFileChanges:
        """After :meth:`plan` or :meth:`lasting_refusals`, return what has changed in the job's folders."""
        decisions = [*self.decisions, *self.place_decisions, *self.closed.decisions]
        volumes = self._container_writes.volumes if self._container_writes else None
        supplied = volumes.supplied if volumes else ()
        is_on_new_volume = volumes.is_on_other_folder if volumes else lambda _: False
        return tree_changes(
            self._metadata, self._access, self._setting, decisions, supplied, is_on_new_volume
        )

    def _is_harmless(self, path: str) -> bool:
        is_ours = any(is_within(path, folder) for folder in self._setting.ours)
        return is_ours or is_listed(path, self._setting.logs) or self._harmless.has_file(path)

    def _decide(
        self, records: Sequence[FileRecord], policy: FilePolicy, own_log: str, *, job_runs: bool = False
    ) -> list[FileDecision]:
        return decide_all(
            records,
            policy,
            redirect_to=self._redirect_to,
            own_log=own_log if self._root == ROOT else "",
            outputs=outputs_of(self._metadata["stdio"]),
            root=self._root,
            locked=self._metadata.get(locked_files.KEY),
            job_runs=job_runs,
            is_harmless=self._is_harmless,
            ended_at=self._setting.gap.ended_at,
        )

    def lasting_refusals(self, policy: FilePolicy, own_log: str) -> list[str]:
        """Instead of :meth:`plan`, while the job still runs here: return a line for each file or folder that
        would prevent the restore after the job's end.
        """
        records = self.plan_container(FilePolicy.REWIND)
        files = self._plan_copies(self._decide(records, policy, own_log, job_runs=True))
        # Leave out sockets: their paths are taken only because the job itself still listens there.
        places = [place for place in self.places if place.need is not required_paths.PathKind.SOCKET]
        owner = self._access.who
        folders = missing_paths.decide_all(places, self._root, owner.uid if owner else 0)
        folders = self._access.refuse_denied(folders, only_changes=True)
        files = self._access.refuse_denied(files)
        folders = self.closed.without_unneeded(folders, self.places, records)
        self.decisions = files
        self.place_decisions = folders
        self.closed.plan(folders)
        refusals = [decision for decision in files + folders if decision.act is FileAction.REFUSE]
        lines = sorted({f"{decision.record.path}: {decision.why}" for decision in refusals})
        return refusing_losses(self._metadata, self._access, policy) + lines

    def plan_container(self, policy: FilePolicy) -> list[FileRecord]:
        """Plan to restore what the job's container had written, and our libraries in it. Return the records
        of the remaining files, which need a decision each.
        """
        # The metadata has `KEY` if the snapshot stores what the old container had written.
        if isinstance(self._root, ContainerRoot) and KEY in self._metadata:
            # Nobody else writes a container's own files.
            own_policy = FilePolicy.REWIND if policy is FilePolicy.CHECK else policy
            terms = resume_terms(self._metadata, self._setting.gap) if policy is FilePolicy.CHECK else None
            self._container_writes = RestoredChanges(self._metadata, self._root, own_policy, terms)
            self.findings = self._container_writes.plan()
            self._access.carried = self._container_writes.held
        records = list(self.records)
        if self._standby_libraries:
            records = [record for record in records if record.id not in self._standby_libraries.supplied]
        if self._container_writes:
            records = [record for record in records if record.path not in self._container_writes.held]
            supplied = self._container_writes.volumes.supplied
            records = [record for record in records if record.path not in supplied]
            self.places = [place for place in self.places if place.path not in supplied]
            self.closed.leave_out(supplied)
        return records

    def complete_decisions(
        self, file_decisions: Sequence[FileDecision], *, only_changes: bool = False
    ) -> list[FileDecision]:
        """Return what the restore will do about each path: the `file_decisions` for regular files, plus
        those for libraries and folders, and refusals where the job's owner lacks access.

        :param only_changes: check the owner's access only to files that the restore changes;
            :meth:`check_paths` checks the others.
        """
        access = self._access
        file_decisions = self._plan_copies(file_decisions)
        is_occupied = self._setting.is_occupied
        file_decisions = file_decisions if is_occupied else spare_files_in_use(file_decisions, self._root)
        self.decisions = access.refuse_denied(file_decisions, self._redirect_to, only_changes=only_changes)
        owner = access.who.uid if access.who else 0
        places = missing_paths.decide_all(self.places, self._root, owner, is_occupied=is_occupied)
        places += map(missing_paths.to_create, self._input_folders)
        places = access.refuse_denied(places, only_changes=True)
        self.place_decisions = self.closed.without_unneeded(places, self.places, self.records)
        self.closed.plan(self.place_decisions)
        self.findings += self.closed.findings
        non_regular_modes = {} if only_changes else self._metadata.get(access_modes.KEY, {})
        refused = [*access.refusals(non_regular_modes), *recreated_files.refusals(self.places, access)]
        return [*self.decisions, *self.place_decisions, *self.closed.decisions, *refused]

    def _plan_copies(self, decisions: Sequence[FileDecision]) -> list[FileDecision]:
        """Return the decisions without the refusals that the snapshot's copies avoid. Also set
        `_input_folders` to the folders that must be created for those copies.
        """
        decisions, self._input_folders = own_files.with_input_folders(decisions, self._metadata, self._root)
        return (
            self._input_copies.substitute(decisions)
            if self._input_copies
            else self._library_copies.substitute_copies(decisions)
        )

    @property
    def created_files(self) -> list[FileRecord]:
        """The job's files that the restore is going to create."""
        decisions = [*self.decisions, *self.closed.decisions]
        return [
            decision.record
            for decision in decisions
            if decision.creates and not decision.record.is_own_binary
        ]

    def lock_conflicts(self, held: Iterable[held_locks.JobFileLock]) -> list[Finding]:
        """Return a refusal for each file lock of the job that another process holds. Files that are restored
        as copies can't conflict.
        """
        copied = {
            decision.record.path
            for decision in self.decisions
            if decision.act in (FileAction.REDIRECT, FileAction.OLD_COPY)
        }
        return list(held_locks.findings((lock for lock in held if lock.path not in copied), self._root))

    def prepare(
        self, images: Path, write_file: WriteStoredFile, *, tag: str, tree: int, own: Path, notes: list[str]
    ) -> None:
        """Create or repair the job's files as planned, and adapt criu's images to them.

        :param write_file: writes the snapshot's copy of a file to a descriptor.
        :param tag: goes into the names of the backups of changed files.
        :param tree: the tree's index in the job.
        :param own: the incarnation's folder in the state directory.
        :param notes: receives a line for the user about each change.
        """
        root = self._root
        access = self._access
        # An older snapshot's metadata lists only regular files, so the plan could not check the owner's
        # access to the others. `who` is None if the restore keeps root's rights, and so needs no check.
        if access.who and access_modes.KEY not in self._metadata:
            refuse_if_needed(access.refusals(access_modes.of_non_regular_files(images)))

        def from_store(record: FileRecord, target: int) -> None:
            with as_ourselves():
                write_file(record, target)

        library_edits: dict[int, ImageEdit] = {}
        if self._standby_libraries:
            library_edits = self._standby_libraries.supply(write_file)
        if self._container_writes:
            self._container_writes.write(write_file, tag, notes, self.arrived)
            self.records = [self._container_writes.as_written(record) for record in self.records]

        projected_volumes.rename(images, self._moved)

        our_edits = self._apply(from_store, tag, own, notes, by_owner=False)
        owners_edits = access.call(lambda: self._apply(from_store, tag, own, notes, by_owner=True))
        edit_images(images, library_edits | our_edits | owners_edits)
        self.closed.write(write_file, notes, tag)
        if self._input_copies:
            copies = self._input_copies.write(self.decisions, from_store)
            self.records = [copies.get(record.id, record) for record in self.records]
            edit_images(images, {file_id: ImageEdit(copy.path) for file_id, copy in copies.items()})
        else:
            self._library_copies.write_copies(self.decisions, write_file, images)

        # Where a deleted file is recreated depends on the folders that now exist.
        # The folder above `own` names the job, and is the same in each attempt to restore it.
        unique_paths = ghosts.make_names_unique(images, f"{own.parent} {tree}", root)
        self._recreated = recreated_files.RecreatedFiles(images, access, own)
        self._recreated.adapt_images()
        self._ghosts = [*ghosts.temporary_names(images, root), *unique_paths]
        ghosts.remove(self._ghosts, root, access.who)  # left by a killed restore

        notes += repairs.before_restore(images, root)
        self._watch_substitutes = watches.substitutes(images, root)
        missing_paths.clear_modes(images)
        self._datagram_peers = datagram_peers.disconnect(images)
        if isinstance(root, ContainerRoot):
            missing_paths.resolve_socket_names(images, root)

    def _apply(
        self, write_file: WriteStoredFile, tag: str, own: Path, notes: list[str], *, by_owner: bool
    ) -> dict[int, ImageEdit]:
        """Make either the changes that must be made with the owner's credentials, or the others."""

        def is_due(decision: FileDecision) -> bool:
            is_change = decision.act not in (FileAction.USE, FileAction.OLD_COPY)
            return is_change and self._access.owner_applies(decision) == by_owner

        files = list(filter(is_due, self.decisions))
        places = list(filter(is_due, self.place_decisions))
        missing_paths.create_missing([*self.places, *self._input_folders], places, notes, self._root)
        return apply(
            files,
            write_stored=write_file,
            redirect_to=self._redirect_to,
            tag=tag,
            notes=notes,
            own=own,
            root=self._root,
            reversible=self.reversible,
            on_rewind=self.rewinds.append,
            working=next((Path(path) for path in self._metadata["directories"] if path != "/"), None),
        )

    def check_paths(self, images: Path) -> OpenedFiles:
        """Just before criu opens the job's files as root, check that no path leads to a file that the job's
        owner may not open. The returned object checks afterwards which files criu has really opened.
        """
        assert self._recreated is not None
        self._recreated.write_instructions()
        return OpenedFiles(images, self.records, self._access)

    def reconnect(self, images: Path, pids: Mapping[int, int]) -> list[str]:
        """Reconnect the job's datagram sockets to their peers outside it, once criu has made the tasks.
        Return notes for the user.
        """
        assert self._recreated is not None
        self._recreated.confirm()
        return datagram_peers.reconnect(images, self._datagram_peers, pids, self._root, self._access.who)

    def abort(self) -> None:
        """After a failed restore, remove the temporary files and library copies made for it, and undo our
        writes to the container's files. Call it when criu has exited.
        """
        ghosts.remove(self._ghosts, self._root, self._access.who)
        self._library_copies.remove()
        if self._container_writes:
            self._container_writes.undo()

    def end(self, *, went: bool) -> None:
        """Remove the temporary files that were made only for criu to open.

        :param went: the restore succeeded, and the job runs.
        """
        ghosts.remove(self._watch_substitutes, self._root, self._access.who if self._access.sandbox else None)
        if self._recreated:
            self._recreated.remove()
        if self._container_writes:
            self._container_writes.end(running=went)
