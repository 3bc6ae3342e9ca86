"""Keeping a restored job within the rights of its new container.

criu gives every thread the rights that are in its images. Ids and capabilities that the new container's
waiting process (the placeholder) lacks are refused, because the job may rely on them. Restrictions (seccomp
filters, limits, labels) are tightened in the images to match the placeholder's.

Other uids or gids are accepted if the placeholder has CAP_SETUID or CAP_SETGID. Without CAP_SETGID, the job's
groups are replaced. Of the bounding set, limits, `oom_score_adj` and `no_new_privs`, the job gets the
stricter value. The placeholder's seccomp filters are added; its first filter replaces the job's first if both
have the same length.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access import lsm
from cw_snapshot.snapshot.kernel.access.rights import SETGID, SETUID, ProcessRights

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import CredentialsJson

# seccomp's strict and filter modes, and its flag that applies a filter to all threads (linux/seccomp.h).
_STRICT = 1
_FILTER = 2
_TSYNC = 1
_WORD_BITS = 32
"""criu stores a set of capabilities as a list of words of this size, the lowest first."""
_INET_SOCKET = 4
"""The type number of an IPv4 or IPv6 socket in criu's images (criu/images/fdinfo.proto, fd_types)."""


def _cores(folder: Path, task: images.DumpedTask) -> Iterator[tuple[Path, Any]]:
    """Yield the path and content of each thread's core image, the main thread first. A zombie has none."""
    if not images.has_memory(folder, task.ns_pid):
        return
    for tid in dict.fromkeys((task.ns_pid, *task.threads)):
        path = folder / f"core-{tid}.img"
        (core,) = images.load(path, "core", "core_entry")
        yield path, core


def required_rights(folder: Path) -> CredentialsJson:
    """Return the uids, gids and capabilities that any thread in criu's images has, as a dict for the tree's
    metadata. A container must grant all of them for the job to be restored into it.
    """
    uids = set()
    gids = set()
    capabilities = 0
    for task in images.tasks(folder):
        for _, core in _cores(folder, task):
            creds = core.thread_core.creds
            uids |= {creds.uid, creds.euid, creds.suid, creds.fsuid}
            gids |= {creds.gid, creds.egid, creds.sgid, creds.fsgid}
            capabilities |= sum(word << (_WORD_BITS * index) for index, word in enumerate(creds.cap_prm))
    return {"uids": sorted(uids), "gids": sorted(gids), "capabilities": capabilities}


def check_container_rights(needed: CredentialsJson, granted: ProcessRights) -> list[Finding]:
    """Return a refusal for each id or capability that the job needs and the new container can't give."""
    lines = []
    for kind, job_ids, container_id, capability in (
        ("uid", needed["uids"], granted.uid, SETUID),
        ("gid", needed["gids"], granted.gid, SETGID),
    ):
        other_ids = [job_id for job_id in job_ids if job_id != container_id]
        # With CAP_SETUID or CAP_SETGID, the container could take any such id by itself.
        if not granted.permitted & capability:
            lines += [f"the job has {kind} {job_id}, the container {container_id}" for job_id in other_ids]
    lacking = needed["capabilities"] & ~granted.permitted
    if lacking:
        lines.append(f"the container lacks the capabilities {lacking:#x} (`capsh --decode` names them)")
    what = "the job has rights that the new container does not give"
    fix = "start the container with the user and the capabilities of the old container"
    return [Finding("container-rights", Severity.REFUSAL, what, line, fix) for line in lines]


def check_privileged(*, was_privileged: bool | None, is_privileged: bool) -> list[Finding]:
    """Return a refusal if a privileged container's job would be restored into a container that is not.

    Its capabilities don't show what it holds: a job that has dropped them keeps the devices that it opened
    and the secrets that it read.
    """
    if is_privileged or not was_privileged:
        return []
    what = "the job ran in a privileged container, and the new container is not privileged"
    fix = "start the new container as privileged too, in the node's user namespace"
    return [Finding("container-rights", Severity.REFUSAL, what, "", fix)]


def needed_by_container(*, was_privileged: bool | None, is_privileged: bool, can_trace: bool) -> list[str]:
    """Return a line of evidence if the new container gets the job only with `--trust`.

    :param was_privileged: None for the snapshot of a release before 0.3.0, which keeps that release's rule.
    :param can_trace: whether the new container could take over criu.
    """
    # Only a job that was root on its node before gains nothing in a privileged container.
    if is_privileged and was_privileged is not None:
        return [] if was_privileged else ["the container is privileged, and the job's old one was not"]
    return ["the container has CAP_SYS_PTRACE, and could take over criu"] if can_trace else []


def check_own_capabilities(needed: CredentialsJson, our_rights: ProcessRights) -> list[Finding]:
    """Return a refusal if the job has capabilities that our criu would lack, and so could not restore."""
    lacking = needed["capabilities"] & ~our_rights.reachable
    if not lacking:
        return []
    what = "the job has capabilities that cw-snapshot itself lacks here"
    fix = "add these capabilities to the container or service that runs the agent or this command"
    return [
        Finding(
            "own-capabilities", Severity.REFUSAL, what, f"{lacking:#x} (`capsh --decode` names them)", fix
        )
    ]


def tighten(
    folder: Path, granted: ProcessRights, filters: Sequence[bytes], label: lsm.SecurityLabel | None
) -> None:
    """Edit criu's images so that every thread is as confined as the process that waits in the new container
    (the placeholder).

    :param filters: the placeholder's seccomp programs, oldest first. They are added to those that a thread
        has.
    :param label: the security label that criu is to set; None if the job is to inherit criu's.
    """
    _remove_labels(folder, socket_label=label.name if label and label.module == lsm.SELINUX else "")
    (seccomp,) = images.load(folder / "seccomp.img", "seccomp", "seccomp_entry")
    for task in images.tasks(folder):
        covers_all_threads = False
        for path, core in _cores(folder, task):
            _tighten_credentials(core.thread_core.creds, granted, label.name if label else "")
            if not covers_all_threads:
                covers_all_threads = _add_filters(core.thread_core, seccomp.seccomp_filters, filters)
            if core.HasField("tc"):  # the settings of the whole process, in its main thread's image
                _tighten_limits(core.tc, granted)
            images.store(path, [core])
    images.store(folder / "seccomp.img", [seccomp])


def _remove_labels(folder: Path, socket_label: str) -> None:
    """Remove the old node's AppArmor or SELinux labels from criu's images.

    Left in, they cause three problems. criu refuses to set a label of another security module than the one
    that the images name (criu/lsm.c, validate_lsm). It loads the policies of apparmor.img into the kernel.
    And it gives sockets their old SELinux context, which is another pod's.
    """
    path = folder / "inventory.img"
    (inventory,) = images.load(path, "inventory", "inventory_entry")
    inventory.ClearField("lsmtype")
    images.store(path, [inventory])
    (folder / "apparmor.img").unlink(missing_ok=True)
    for table in folder.glob("fdinfo-*.img"):
        descriptors = images.load(table, "fdinfo", "fdinfo_entry")
        for descriptor in descriptors:
            descriptor.ClearField("xattr_security_selinux")
            if socket_label and descriptor.type == _INET_SOCKET:
                descriptor.xattr_security_selinux = socket_label
        images.store(table, descriptors)


def _tighten_limits(process: Any, granted: ProcessRights) -> None:
    process.oom_score_adj = max(process.oom_score_adj, granted.oom_score_adj)
    for limit, hard_limit in zip(process.rlimits.rlimits, granted.hard_limits, strict=False):
        limit.cur = min(limit.cur, hard_limit)
        limit.max = min(limit.max, hard_limit)


def _tighten_credentials(creds: Any, granted: ProcessRights, label: str) -> None:
    for words in (creds.cap_bnd, creds.cap_inh):
        words[:] = [word & (granted.bounding >> (_WORD_BITS * index)) for index, word in enumerate(words)]
    if granted.no_new_privs:
        creds.no_new_privs = 1
    if not granted.permitted & SETGID:
        creds.groups[:] = granted.groups
    for name in ("lsm_profile", "lsm_sockcreate"):
        creds.ClearField(name)
    if label:
        creds.lsm_profile = label


def _filter_chain(table: Any, first: int | None) -> dict[int, Any]:
    """Return the seccomp filters that are linked from `first`, by their index in criu's `table`."""
    chain: dict[int, Any] = {}
    index = first
    while index is not None:
        if index >= len(table) or index in chain:  # a damaged or forged image
            break
        chain[index] = table[index]
        index = table[index].prev if table[index].HasField("prev") else None
    return chain


def _add_filters(thread: Any, table: Any, filters: Sequence[bytes]) -> bool:
    """Add seccomp filters to a thread's image. Return whether criu applies them to the process's other
    threads too (criu/seccomp.c, try_use_tsync).
    """
    if thread.seccomp_mode == _STRICT:  # a thread in strict mode can't have filters
        return False
    head = thread.seccomp_filter if thread.seccomp_mode == _FILTER else None
    chain = _filter_chain(table, head)

    # The chain starts with the oldest filter, the runtime's. runc orders one profile differently at each
    # start; if we only added, the chain would grow with each restore until the kernel refuses it.
    if head in chain and filters:
        oldest = chain[head]
        if len(oldest.filter) == len(filters[0]):
            oldest.filter = filters[0]
    present = {entry.filter for entry in chain.values()}
    synced = bool(chain) and all(entry.flags & _TSYNC for entry in chain.values())
    # Each missing filter becomes the chain's new head, so going backwards keeps them oldest first.
    for program in reversed(filters):
        if program not in present:
            table.add(filter=program, prev=head, flags=_TSYNC if synced else 0)
            head = len(table) - 1
            thread.seccomp_mode = _FILTER
            thread.seccomp_filter = head
    return synced
