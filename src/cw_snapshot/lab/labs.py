"""The labs on this machine: creating, removing and listing them.

Each lab is recorded in a file below /run, which vanishes at reboot, as its network namespaces do. A lab is
identified by its name alone, so that another user of the machine, or the next run of a test that was killed,
finds and removes it.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from hashlib import blake2s
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.lab import agents, namespaces, network
from cw_snapshot.lab.etcd import ROOT, LabEtcd, program
from cw_snapshot.lab.topology import (
    MAX_LEAVES,
    MAX_NICS,
    MAX_NODES,
    MAX_SPINES,
    LabNode,
    LabTopology,
    free_block,
)
from cw_snapshot.lab.topology import network as block_network
from cw_snapshot.snapshot.kernel.net import abortive_close
from cw_snapshot.snapshot.native import tool

FOLDER = Path("/run/cw-snapshot/labs")
SCHEMA = "cw-snapshot/lab/1"
_ROUTERS = "routers.json"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_KILL_TIMEOUT = timedelta(seconds=20)


class LabNotFoundError(CwError):
    """There is no lab named {lab!r}.

    Fix: choose another with --lab (`cw-snapshot lab status` lists them), or create one with
    `cw-snapshot lab up`.
    """

    code = "lab-not-found"
    exit_code = ExitCode.NOT_FOUND


class LabNodeNotFoundError(CwError):
    """Lab {lab} has no node {node}; it has n1 to n{count}.

    Fix: name one of these nodes.
    """

    code = "node-not-found"
    exit_code = ExitCode.NOT_FOUND


class NodeKilledError(CwError):
    """Node {node} was killed.

    Fix: `cw-snapshot lab revive --lab {lab} {node}` starts it again.
    """

    code = "node-killed"
    exit_code = ExitCode.REFUSED


class LabDiffersError(CwError):
    """Lab {lab} is already up, with {nodes} nodes and {nics} NICs{etcd}.

    Fix: `cw-snapshot lab down --lab {lab}` first, or give the new lab another name with --lab.
    """

    code = "lab-differs"
    exit_code = ExitCode.REFUSED


class NoAddressesError(CwError):
    """No range of addresses is free for a lab: each of 10.64.0.0/16 to 10.127.0.0/16 is in use here.

    Fix: remove a lab with `cw-snapshot lab down`, or remove routes to these networks.
    """

    code = "no-addresses"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class Lab:
    """A running lab, with the operations that inject and undo node failures."""

    plan: LabTopology
    folder: Path
    """The lab's directory, mode 0700. It holds `lab.json` (the lab's name, size and network), the TLS
    certificates and the nodes' state directories.
    """

    @property
    def name(self) -> str:
        return self.plan.name

    @property
    def cluster_file(self) -> Path:
        """The path of the JSON file that tells cw-snapshot commands the addresses of the lab's agents, and
        which TLS certificates to use.
        """
        return self.folder / "cluster.json"

    @property
    def etcd(self) -> LabEtcd:
        """The lab's etcd, if :attr:`has_etcd`. It runs beside the bridges, so no node's death touches it."""
        addresses = {member: str(address.ip) for member, address in self.plan.etcd_addresses.items()}
        certificates = agents.certificates_folder(self.folder)
        return LabEtcd(self.folder / "etcd", certificates, addresses, self.plan.switch)

    @property
    def has_etcd(self) -> bool:
        return self.etcd.folder.is_dir()

    def etcd_members(self, name: str) -> list[str]:
        """Return the members of the lab's etcd that a name stands for: `etcd` for all, `etcd2` for one."""
        return [member for member in self.etcd.addresses if self.has_etcd and name in (member, "etcd")]

    def revive_etcd(self, *members: str) -> None:
        """Restart or continue members of the lab's etcd."""
        with _lock():
            self.etcd.revive(*members)

    def node(self, name: str) -> LabNode:
        """Return the node with this name.

        :raises LabNodeNotFoundError: there is none.
        """
        node = self.plan.node(name)
        if node is None:
            raise LabNodeNotFoundError(lab=self.name, node=name, count=self.plan.nodes)
        return node

    def isolate(self, node: str) -> None:
        """Silently drop all network traffic of a node, including management traffic. Its processes keep
        running.
        """
        network.connect(self.plan, self.node(node), on=False)

    def rejoin(self, node: str) -> None:
        """Let a node's network traffic pass again, after :meth:`isolate` made the lab drop it."""
        self.require_power(node)
        network.connect(self.plan, self.node(node), on=True)

    def kill(self, node: str, *, confirmed: bool = True) -> None:
        """Simulate a node's power loss: drop its network traffic, kill its processes, and delete its
        sockets, its nftables tables and what its agent keeps in memory.

        :param confirmed: also report the node as fenced (confirmed dead), as a scheduler would.
        """
        member = self.node(node)
        agents.killed_mark(self.folder, member).touch()
        self.isolate(node)  # first: a dead node sends no FIN
        namespaces.stop_processes(member.namespace)
        abortive_close.prepare(namespaces.processes([member.namespace]))
        namespaces.kill_processes([member.namespace], _KILL_TIMEOUT)
        namespaces.destroy_closed_sockets(member.namespace)
        with suppress(namespaces.IpFailedError):  # without nft it has none
            namespaces.run([*namespaces.command_prefix(member.namespace), tool("nft"), "flush ruleset"])
        if confirmed:
            self._mark(node, "fenced", "the lab has cut its power")
        shutil.rmtree(agents.node_folder(self.folder, member) / "cache", ignore_errors=True)
        agents.remove_slots(agents.node_folder(self.folder, member))

    def revive(self, node: str) -> None:
        """Put a killed, isolated or drained node back into service."""
        member = self.node(node)
        with _lock():
            for kind in ("fenced", "drain"):  # first: nothing may run on a node that counts as off
                self._mark_path(node, kind).unlink(missing_ok=True)
            agents.killed_mark(self.folder, member).unlink(missing_ok=True)
            self.rejoin(node)
            agents.start_missing(self.plan, self.folder)

    def drain(self, node: str, reason: str = "drained by hand") -> None:
        """Ask jobs to leave a node, as a scheduler does. The node is not used as a spare until
        :meth:`revive`.
        """
        self._mark(self.node(node).name, "drain", reason)

    def state(self, node: str) -> str:
        """Return a node's state: `killed`, `drained` or `up`."""
        if agents.killed_mark(self.folder, self.node(node)).exists():
            return "killed"
        return "drained" if self._mark_path(node, "drain").exists() else "up"

    def require_power(self, node: str) -> None:
        """Raise `NodeKilledError` if the node was killed."""
        if self.state(node) == "killed":
            raise NodeKilledError(lab=self.name, node=node)

    def _mark_path(self, node: str, kind: str) -> Path:
        return self.folder / agents.STATES / f"{node}.{kind}"

    def _mark(self, node: str, kind: str, reason: str) -> None:
        draft = self._mark_path(node, f"{kind}.new")
        draft.parent.mkdir(mode=0o700, exist_ok=True)
        draft.touch(mode=0o600)
        draft.write_text(reason + "\n", errors="replace")
        draft.replace(self._mark_path(node, kind))


def _create(lab: Lab, *, etcd: bool) -> None:
    from cw_snapshot.lab import certificates  # cryptography is slow to import

    plan = lab.plan
    network.create(plan)
    lab.folder.mkdir(mode=0o700)
    certificates.write_certificates(
        f"lab {plan.name}",
        {node.name: node.address for node in plan.members},
        agents.certificates_folder(lab.folder),
        lab.etcd.addresses if etcd else {},
        [ROOT] if etcd else [],
    )
    if etcd:
        network.add_etcd_addresses(plan)
        lab.etcd.create()
    agents.write_cluster(plan, lab.folder, [*lab.etcd.endpoints.values()] if etcd else [])
    agents.start_missing(plan, lab.folder)


def up(
    name: str, nodes: int, nics: int, *, etcd: bool = False, leaves: int = 0, spines: int = 0
) -> tuple[Lab, bool]:
    """Create a lab, unless it is already up and intact. Return the lab, and whether it is new.

    First removes what an interrupted `up` or `down` left of a lab with the same name.

    :param etcd: keep the cluster's state in an etcd of three members.
    :param leaves: with `spines`, join the nodes by so many routers.
    :raises LabDiffersError: the lab is already up, with another shape or without etcd.
    """
    _check(name, nodes, nics)
    has_routers = leaves or spines
    routers_fit = 2 <= leaves <= min(nodes, MAX_LEAVES) and 1 <= spines <= MAX_SPINES
    if has_routers and not routers_fit:
        raise UsageError(
            what=f"a leaf-spine lab has 2 to {MAX_LEAVES} leaves, each with a node, "
            f"and 1 to {MAX_SPINES} spines; not {leaves} leaves, {spines} spines and {nodes} nodes"
        )
    if etcd:  # raise now if a program is missing, before anything is created
        program("etcd")
        program("etcdctl")

    with _lock():
        existing = _read(name)
        if existing is not None and not network.missing_parts(existing.plan):
            requested_plan = LabTopology(name, nodes, nics, existing.plan.block, leaves, spines)
            _refuse_if_different(existing, requested_plan, etcd=etcd)
            agents.start_missing(existing.plan, existing.folder)
            return existing, False

        _remove(name)
        plan = LabTopology(name, nodes, nics, _choose_block(name), leaves, spines)
        lab = Lab(plan, FOLDER / name)
        try:
            _create(lab, etcd=etcd)
        except BaseException:
            _remove(name)
            raise
        # Last: without its record a lab is half-made.
        _write(plan)
    return lab, True


def _refuse_if_different(lab: Lab, requested_plan: LabTopology, *, etcd: bool) -> None:
    lacks_etcd = etcd and not lab.has_etcd
    if lab.plan == requested_plan and not lacks_etcd:
        return
    details = ""
    if lab.plan.leaves or requested_plan.leaves:
        details += f", {lab.plan.leaves} leaves and {lab.plan.spines} spines"
    if lacks_etcd:
        details += ", and without etcd"
    raise LabDiffersError(lab=requested_plan.name, nodes=lab.plan.nodes, nics=lab.plan.nics, etcd=details)


def down(name: str) -> None:
    """Kill everything that runs in a lab and remove it.

    :raises LabNotFoundError: there is no trace of such a lab.
    """
    _check(name, nodes=1, nics=1)  # only the name matters here
    with _lock():
        if _read(name) is None and not network.namespaces_of(name):
            raise LabNotFoundError(lab=name)
        _remove(name)
    from cw_snapshot.snapshot.network.translation import remembered  # slow to import

    remembered.remove_ended()  # the lab's agents are gone, and can't do that


def find(name: str) -> Lab:
    """Return the lab with this name.

    :raises LabNotFoundError: there is none, or parts of it are missing.
    """
    lab = _read(name)
    if lab is None or network.missing_parts(lab.plan):
        raise LabNotFoundError(lab=name)
    return lab


def list_labs() -> list[Lab]:
    """Return all labs whose creation has finished."""
    entries = sorted(FOLDER.iterdir()) if FOLDER.is_dir() else []
    labs = [_read(entry.name) for entry in entries if entry.is_dir()]
    return [lab for lab in labs if lab is not None]


def _check(name: str, nodes: int, nics: int) -> None:
    if not _NAME.fullmatch(name):
        raise UsageError(what=f"lab name {name!r} is not of the form [A-Za-z0-9][A-Za-z0-9._-]{{0,63}}")
    if not 1 <= nodes <= MAX_NODES:
        raise UsageError(what=f"a lab has 1 to {MAX_NODES} nodes, not {nodes}")
    if not 1 <= nics <= MAX_NICS:
        raise UsageError(what=f"a node has 1 to {MAX_NICS} NICs, not {nics}")


def _choose_block(name: str) -> int:
    used = [*network.networks_in_use(), *(block_network(lab.plan.block) for lab in list_labs())]
    block = free_block(used, preferred=blake2s(name.encode()).digest()[0])
    if block is None:
        raise NoAddressesError()
    return block


def _remove(name: str) -> None:
    record = FOLDER / name / "lab.json"
    record.unlink(missing_ok=True)
    # A namespace whose name somebody deleted lives on while its agent does.
    agent_namespaces = agents.namespaces_of(FOLDER / name)
    namespaces.kill_processes(network.namespaces_of(name), _KILL_TIMEOUT, unnamed=agent_namespaces)
    network.remove(name)
    for node in (FOLDER / name).glob("nodes/*"):
        agents.remove_slots(node)
        agents.remove_rescued_files(node)
    shutil.rmtree(FOLDER / name, ignore_errors=True)


def _write(plan: LabTopology) -> None:
    folder = FOLDER / plan.name
    temporary = folder / "lab.json.new"
    record = asdict(plan)
    routers = {"leaves": record.pop("leaves"), "spines": record.pop("spines")}
    (folder / _ROUTERS).write_text(json.dumps(routers) + "\n")
    temporary.write_text(json.dumps({"schema": SCHEMA, **record}, indent=1) + "\n")
    temporary.replace(folder / "lab.json")


def _read(name: str) -> Lab | None:
    """Load the named lab from its `lab.json`. Return None if that file is missing, unreadable or has another
    schema version.
    """
    with suppress(OSError, ValueError):
        record: dict[str, Any] = json.loads((FOLDER / name / "lab.json").read_text())
        if record.pop("schema", None) == SCHEMA:
            with suppress(FileNotFoundError):
                record |= json.loads((FOLDER / name / _ROUTERS).read_text())
            return Lab(LabTopology(**record), FOLDER / name)
    return None


@contextmanager
def _lock() -> Iterator[None]:
    """Hold the machine-wide lock under which labs are created and removed, so that they choose different
    addresses.
    """
    FOLDER.parent.mkdir(mode=0o755, parents=True, exist_ok=True)  # whatever the umask allows
    FOLDER.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(FOLDER / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        # Child processes inherit the lock, so that it is held until they are done, even if we are killed.
        namespaces.inherited.add(fd)
        yield
    finally:
        namespaces.inherited.discard(fd)
        os.close(fd)
