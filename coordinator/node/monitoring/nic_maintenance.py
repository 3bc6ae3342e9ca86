"""Take a NIC of this node out of use or give it back, and find the processes that still use it.

A NIC is disabled by a *mark* in a network namespace (see `disabled_nics`), which our NCCL net plugin obeys.
A *rail* is an RDMA port. A *user* is a process that may still use the NIC, for one of these causes:

    silent         its plugin does not answer
    unaware        its plugin does not treat the NIC as disabled
    no-other-path  its plugin knows of the mark, but still has connections (lanes) on the NIC
    other-rdma     it has the RDMA device open without our plugin
    other-tcp      it has TCP connections over the NIC without our plugin
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.monitoring import nic_usage
from cw_snapshot.coordinator.node.monitoring.plugin_replies import NetStats
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.topics import NicUseAnswer, NicUseQuestion, NicUserJson
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, tree_stores
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.nccl import disabled_nics, plugin_control
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.network import netns, socket_peers

_ASKED_AT_ONCE = 64
_log = logging.getLogger(__name__)


class NicUnknownError(CwError):
    """This node has no NIC {nic!r}; it has {nics}.

    Fix: name one of these NICs. `cw-snapshot links JOB` shows the NICs that a job uses.
    """

    code = "nic-unknown"
    exit_code = ExitCode.NOT_FOUND


def answer(node: str, settings: Settings, question: NicUseQuestion) -> NicUseAnswer:
    """Answer the coordinator's question `nic-use`. A change leaves lines in this node's audit trail."""
    disable = question["disable"]
    if disable is None:
        return look(settings.state_dir, question["nic"])
    name = "nic-disable" if disable else "nic-enable"
    with audit.action(settings, name, nic=question["nic"], nodes=[node], who=question.get("who", {})):
        return look(settings.state_dir, question["nic"], disable)


def look(state_dir: Path, nic: str, disable: bool | None = None) -> NicUseAnswer:
    """Return a NIC's names, and unless it is being enabled, who uses it.

    :param disable: True first disables the NIC, False first enables it, and None changes nothing.
    :raises NicUnknownError: neither the kernel nor a plugin knows that name.
    """
    jobs = _jobs_by_pid(state_dir)
    rails = disabled_nics.rails()
    interfaces = {name for _, name in socket.if_nameindex()}
    plugins = _plugin_stats_by_pid(jobs)
    known_names = {*rails, *interfaces, *disabled_nics.marked()}
    for stats in plugins.values():
        if _is_rdma(stats):
            known_names.update(plugin_nic["nic"] for plugin_nic in stats["nics"])
    if nic not in known_names:
        nic = nic.removesuffix(":1")  # the first port of an RDMA device goes by the device's name
    if nic not in known_names:
        raise NicUnknownError(nic=nic, nics=", ".join(sorted(known_names - {"lo"})))

    names = _names_of_port(nic, rails)
    if disable is not None:
        for name in names:
            disabled_nics.mark(name, disabled=disable)
        copy_to_containers(state_dir)
    is_being_enabled = disable is not None and not disable
    if is_being_enabled:
        return {"names": names, "users": [], "disabled": sorted(disabled_nics.marked())}

    users = []
    for pid, stats in plugins.items():
        names_in_plugin = names if _shares_names(pid, stats) else ()
        user = _plugin_user(pid, jobs.get(pid), stats, names_in_plugin)
        if user:
            users.append(user)
    other_pids = (jobs.keys() | plugins.keys()) - {user["pid"] for user in users}
    users += _other_users({pid: jobs.get(pid) for pid in sorted(other_pids)}, plugins, names)
    return {"names": names, "users": users, "disabled": sorted(disabled_nics.marked())}


def _names_of_port(nic: str, rails: Mapping[str, Collection[str]]) -> list[str]:
    """Return a port's names as a rail and as an interface. Maintenance interrupts both kinds of traffic."""
    for rail, interfaces in rails.items():
        if nic == rail or nic in interfaces:
            return [rail, *interfaces]
    return [nic]


def _running(state_dir: Path) -> Iterator[JobRecord]:
    for store in (JobStore(state_dir), *tree_stores(state_dir).values()):
        yield from (view.record for view in store.all_running())


def _jobs_by_pid(state_dir: Path) -> dict[int, str]:
    jobs: dict[int, str] = {}
    for record in _running(state_dir):
        with suppress(CwError):  # it has just ended
            jobs |= {member.pid: record.id for member in tree.find(record.root_pid).living}
    return jobs


def _plugin_stats_by_pid(jobs: Collection[int]) -> dict[int, NetStats]:
    """Return the statistics of each plugin on this node, by pid. Its job need not be one of ours."""
    pids = sorted({*jobs, *plugin_control.processes_here()})
    with ThreadPoolExecutor(_ASKED_AT_ONCE) as pool:  # each that is stopped takes seconds
        replies = zip(pids, pool.map(nic_usage.stats_of, pids), strict=True)
    return {pid: stats for pid, stats in replies if stats is not None}


def _is_rdma(stats: NetStats) -> bool:
    return stats.get("transport") == "rdma"


def _in_our_network(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/ns/net").samefile("/proc/thread-self/ns/net")
    return False


def _shares_names(pid: int, stats: NetStats) -> bool:
    """Return whether a plugin's NICs are the node's. A container's own `eth0` is not the node's `eth0`."""
    return _is_rdma(stats) or _in_our_network(pid)


def _plugin_user(pid: int, job: str | None, stats: NetStats, names: Collection[str]) -> NicUserJson | None:
    """Return why a process's plugin may still use the NIC with these names; None if it does not."""
    if "silent" in stats:
        return NicUserJson(job=job, pid=pid, cause="silent", count=0)
    uses = [use for use in nic_usage.uses("", {**stats, "pid": pid, "rank": None}) if use.nic in names]
    if not uses:
        return None
    count = sum(use.lanes_up for use in uses)
    if not all(use.state == "disabled" for use in uses):
        return NicUserJson(job=job, pid=pid, cause="unaware", count=count)
    return NicUserJson(job=job, pid=pid, cause="no-other-path", count=count) if count else None


def _other_users(
    jobs: Mapping[int, str | None], plugins: Mapping[int, NetStats], names: Collection[str]
) -> Iterator[NicUserJson]:
    """Yield the processes that use the NIC without our plugin. A shared connection counts once."""
    addresses: set[str] = set()
    for name, interface_addresses in netns.addresses().items():
        if name in names:
            addresses.update(interface_addresses)
    # Connections to these ports don't count: peers keep dialing them, and are refused.
    plugin_ports = {stats.get("port") for stats in plugins.values()}
    uncounted_sockets = set()
    for connection in socket_peers.tcp_connections(threading.get_native_id()):
        local_host, local_port = connection.local
        remote_host, _ = connection.remote
        crosses_nic = local_host in addresses and remote_host != local_host
        if crosses_nic and local_port not in plugin_ports:
            uncounted_sockets.add(f"socket:[{connection.inode}]")

    devices = tuple(disabled_nics.device_files(names))
    # Forks of these processes have copies of the plugin's device descriptors, and don't count either.
    rdma_plugin_pids = {pid for pid, stats in plugins.items() if _is_rdma(stats)}
    for pid, job in jobs.items():
        with suppress(CwError, OSError):
            open_files = {descriptor.target for descriptor in procfs.descriptors(pid)}
            # Only the end of a path is compared, because a container has another root.
            has_device = any(target.endswith(devices) for target in open_files)
            count = len(open_files & uncounted_sockets)
            if has_device and rdma_plugin_pids.isdisjoint([pid, *procfs.ancestors(pid)]):
                yield NicUserJson(job=job, pid=pid, cause="other-rdma", count=0)
            elif count:
                yield NicUserJson(job=job, pid=pid, cause="other-tcp", count=count)
            uncounted_sockets -= open_files


def copy_to_containers(state_dir: Path) -> None:
    """Give the node's marks of RDMA ports to the jobs that have a network namespace of their own."""
    marked_ports = disabled_nics.marked() - {name for _, name in socket.if_nameindex()}
    for record in _running(state_dir):
        if _in_our_network(record.root_pid):
            continue
        with suppress(procfs.ProcessGoneError), netns.network_of(record.root_pid):
            marked_in_container = disabled_nics.marked()
            for name in marked_ports ^ marked_in_container:
                with suppress(disabled_nics.NicMarkError):  # its plugin is then reported as unaware
                    disabled_nics.mark(name, disabled=name in marked_ports)


def keep_copying(state_dir: Path) -> None:
    """Start a thread that gives the node's marks to containers that start later. It looks at no job until
    it has seen a mark.
    """

    def run() -> None:
        has_seen_mark = False
        last_warning = ""
        while True:
            time.sleep(deadlines.NIC_MARKS.total_seconds())
            try:
                has_seen_mark = has_seen_mark or bool(disabled_nics.marked())
                if has_seen_mark:
                    copy_to_containers(state_dir)
            except Exception as error:
                log_unexpected(error)
                if str(error) != last_warning:
                    last_warning = str(error)
                    _log.warning("warning: containers can't be told of disabled NICs: %s", error)

    threading.Thread(target=run, name="nic-marks", daemon=True).start()
