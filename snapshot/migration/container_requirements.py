"""Describing what a running tree needs of the container that it migrates into, and checking that before the
pause. A restore reads the same facts from a dump, but a container is dumped only once, in the pause.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.container.changes_restore import RestoredChanges
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.images.metadata import privileges
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import rights
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.preflight.prediction.tree_size import HUGE_BYTES
from cw_snapshot.snapshot.restore.target import ContainerTarget
from cw_snapshot.snapshot.runtimes.container import Container
from cw_snapshot.snapshot.tree_metadata import (
    CredentialsJson,
)

if TYPE_CHECKING:
    from cw_snapshot.snapshot.migration.requirement_types import TreeRequirements


def with_container(
    required: TreeRequirements, container: Container, processes: Sequence[ProcessInfo], job: TreeSize
) -> TreeRequirements:
    """Add to `required` a running tree's container, the rights that the tree has in it, the paths that it
    uses, and what it will count against the new container's limits.
    """
    all_rights = []
    paths = {name for process in processes for name in process.files}
    for process in processes:
        pid = process.member.pid
        with suppress(procfs.ProcessGoneError, OSError):
            all_rights.append(rights.of_process(pid))
            paths.add(str((procfs.PROC / str(pid) / "cwd").readlink()))
    capabilities = 0
    for process_rights in all_rights:
        capabilities |= process_rights.permitted
    needs: CredentialsJson = {
        "uids": sorted({process_rights.uid for process_rights in all_rights}),
        "gids": sorted({process_rights.gid for process_rights in all_rights}),
        "capabilities": capabilities,
    }
    return {
        **required,
        # Only the dump finds out the fields `interfaces` and `stdio`.
        "container": {**container.to_json(), "needs": needs},  # type: ignore[typeddict-item]
        "paths": sorted(path for path in paths if path.startswith("/")),
        "charged_bytes": unshared_bytes(job) + job.shared_bytes + job.carried_bytes + job.page_table_bytes,
        "threads": job.threads,
    }


def unshared_bytes(job: TreeSize) -> int:
    """Return the size of a tree's private memory once its processes share no pages, as after a migration
    without a pre-copy.
    """
    return sum(fork.small_pages * procfs.PAGE_SIZE + fork.huge_pages * HUGE_BYTES for fork in job.forks)


def target_for(required: TreeRequirements, into: Placeholder) -> ContainerTarget:
    return ContainerTarget(into, required["container"], required["paths"])


def check(required: TreeRequirements, target: ContainerTarget, *, trust: bool) -> list[Finding]:
    """Return the findings about a waiting container's image, volumes and rights.

    :raises ContainerUnfitError: it can't take the files that the old container has written.
    :raises NotTrustedError: it could take over criu, or is privileged while the old one is not.
    """
    assert isinstance(target.root, ContainerRoot)
    if not trust:
        evidence = target.plan_needs_trust(required, [], 0)
        if evidence:
            raise privileges.NotTrustedError(owner=target.container.uid, evidence=evidence)
    return [*target.findings(), *RestoredChanges(required, target.root, FilePolicy.REWIND).plan()]
