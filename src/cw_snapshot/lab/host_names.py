"""The host names of a lab's nodes, for programs that find their peers by name."""

from __future__ import annotations

import os
from pathlib import Path

from cw_snapshot.lab import namespaces
from cw_snapshot.lab.topology import LabNode, LabTopology
from cw_snapshot.snapshot.native import tool

_HOSTS = Path("/etc/hosts")
_SET_HOST_NAMES = f'hostname "$1" && mount --no-mtab --bind "$2" {_HOSTS} && shift 2 && exec "$@"'


def hosts_file(plan: LabTopology, machine: str) -> str:
    """Return the text of the /etc/hosts that a lab's nodes see. It maps each node's name to the address of
    its first NIC, which jobs use. The other names are copied from `machine`, the text of the real machine's
    /etc/hosts.
    """
    nodes = {node.name: node.nics[0].ipv4.ip for node in plan.members}
    lines = [f"{address} {name}" for name, address in nodes.items()]
    for line in machine.splitlines():
        words = [word for word in line.partition("#")[0].split() if word.lower() not in nodes]
        if len(words) > 1:
            lines.append(" ".join(words))
    return "\n".join(lines) + "\n"


def node_command_prefix(plan: LabTopology, folder: Path, node: LabNode) -> list[str]:
    """Return the argv prefix that runs a command on a node, with the node's network, host name and
    /etc/hosts.

    :param folder: the lab's folder, which gets the hosts file. The machine's own file is unchanged.
    """
    path = folder / "hosts"
    if not path.exists():
        temporary = folder / f"hosts.{os.getpid()}"
        temporary.write_bytes(os.fsencode(hosts_file(plan, os.fsdecode(_HOSTS.read_bytes()))))
        temporary.chmod(0o644)  # jobs of any user read it
        temporary.replace(path)
    unshare = [tool("unshare"), "--uts", "--mount", "--propagation=slave", "--"]
    # Not sh: dash drops variables whose names it could not use itself.
    return [
        *namespaces.command_prefix(node.namespace),
        *unshare,
        "bash",
        "-c",
        _SET_HOST_NAMES,
        "lab",
        node.name,
        str(path),
    ]
