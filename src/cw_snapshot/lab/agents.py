"""Starting and finding the agents of a lab, one in each node's network namespace.

Throughout, `plan` is the lab's topology, and `folder` is the lab's directory.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.lab import fabric, host_names, namespaces
from cw_snapshot.lab.etcd import PREFIX
from cw_snapshot.lab.topology import LabNode, LabTopology

PORT = 7431
STATES = "node-states"
"""The name of the folder, inside a lab's directory, with one file for each node that is drained (jobs must
leave it) or fenced (confirmed dead). The lab writes these files as a scheduler would
(docs/guides/failures.md).
"""
_AGENT = ("-I", "-m", "cw_snapshot.cli", "agent")
_INHERITED_SETTINGS = (
    "CW_SNAPSHOT_CRIU_BUNDLE",
    "CW_SNAPSHOT_LIBCUDA",
    "CW_SNAPSHOT_LIBNVML",
    "CW_SNAPSHOT_CACHE_SIZE",
    "CW_SNAPSHOT_PAGE_WORKER_SIZE",
    "CW_SNAPSHOT_LOG_LEVEL",
)
"""The environment variables that a lab's agents inherit from their caller: which criu and GPU driver to use,
the size of their caches, which ranks get a page worker, and what they log.
"""
_CLUSTER_SCHEMA = "cw-snapshot/cluster/1"
_STORE_SCHEMA = "cw-snapshot/cluster/2"


class AgentNotStartedError(CwError):
    """The agent of node {node} did not start.

    Fix: the evidence shows the agent's log and its last lines. Correct the cause, and run `cw-snapshot lab
    up` again.
    """

    code = "agent-not-started"
    exit_code = ExitCode.ABORTED


def node_folder(folder: Path, node: LabNode) -> Path:
    """Return the state directory of a node, below the lab's folder."""
    return folder / "nodes" / node.name


def killed_mark(folder: Path, node: LabNode) -> Path:
    """Return the path of the file that exists while a lab's node simulates a power loss, whether or not the
    lab also reports the node as fenced (confirmed dead).
    """
    return folder / f"{node.name}.killed"


def remove_slots(node: Path) -> None:
    """Delete the copies of ranks' state that jobs with --mirror keep in a node's memory
    (docs/internals/mirror.md).

    :param node: the node's state directory, whose link `mirror` leads to the folder with these copies.
    """
    with suppress(OSError):
        memory = (node / "mirror").readlink()
        if memory.lstat().st_uid == 0:
            shutil.rmtree(memory, ignore_errors=True)


def remove_rescued_files(node: Path) -> None:
    """Delete the ranks' state that same-step recoveries have saved in a node's memory.

    :param node: the node's state directory, which has links to these files.
    """
    for link in node.glob("same-step/*/*/*"):
        with suppress(OSError):
            memory = link.readlink().parent
            if memory.name.startswith("rescue."):
                shutil.rmtree(memory, ignore_errors=True)


def certificates_folder(folder: Path) -> Path:
    return folder / "certificates"


def write_cluster(plan: LabTopology, folder: Path, etcd: Sequence[str] = ()) -> Path:
    """Write the lab's cluster file, from which commands learn the addresses of its agents.

    :param etcd: HOST:PORT of the members of its etcd, if it has one.
    """
    path = folder / "cluster.json"
    document: dict[str, object] = {
        "schema": _CLUSTER_SCHEMA,
        "authority": "certificates/ca.pem",
        "certificate": "certificates/coordinator.pem",
        "key": "certificates/coordinator.key",
        "nodes": {node.name: f"{node.address}:{PORT}" for node in plan.members},
        "node_states": STATES,
    }
    if plan.leaves:
        document["switches"] = fabric.addresses(plan)
    if etcd:
        document |= {"schema": _STORE_SCHEMA, "store": {"etcd": {"endpoints": [*etcd], "prefix": PREFIX}}}
    path.write_text(json.dumps(document, indent=1) + "\n")
    return path


def start_missing(plan: LabTopology, folder: Path) -> list[str]:
    """Start the agent of every node of the lab that has none running and was not killed. Returns the names of
    these nodes when all their agents are ready.

    :raises AgentNotStartedError: an agent did not become ready.
    """
    powered = [node for node in plan.members if not killed_mark(folder, node).exists()]
    missing = [node for node in powered if agent_pid(folder, node) is None]
    with ExitStack() as pipes:
        started = [(node, pipes.enter_context(_start(plan, folder, node))) for node in missing]
        for node, agent in started:
            if agent.stdout.readline() != b"ready\n":
                log = node_folder(folder, node) / "agent.log"
                raise AgentNotStartedError(node=node.name, evidence=[str(log), *_tail(log)])
            (node_folder(folder, node) / "agent.pid").write_text(f"{agent.pid}\n")
            agent.disown()
    return [node.name for node in missing]


def _start(plan: LabTopology, folder: Path, node: LabNode) -> HelperProcess:
    state_dir = node_folder(folder, node)
    state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    certificates = certificates_folder(folder)
    words: list[str | Path] = ["--node", node.name, "--listen", f"{node.address}:{PORT}"]
    words += ["--authority", certificates / "ca.pem", "--certificate", certificates / f"{node.name}.pem"]
    words += ["--key", certificates / f"{node.name}.key", "--state-dir", state_dir]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CW_SNAPSHOT_")}
    environment.pop("KUBERNETES_SERVICE_HOST", None)  # a lab's nodes are no pods, even if it runs in one
    inherited_settings = {name: value for name, value in os.environ.items() if name in _INHERITED_SETTINGS}

    # `lab down` finds processes by network namespace, and would miss a child that has not entered it yet.
    # So the child inherits the labs' lock (`namespaces.inherited`), which makes `lab down` wait. Inside the
    # namespace, bash closes that descriptor and becomes the agent.
    redirections = " ".join(f"{fd}>&-" for fd in namespaces.inherited)
    close_locks = ["bash", "-c", f'exec "$@" {redirections}', "bash"]
    enter_node = host_names.node_command_prefix(plan, folder, node)
    with (state_dir / "agent.log").open("a") as log:
        return HelperProcess(
            "agent",
            [*enter_node, *close_locks, sys.executable, *_AGENT, *words],
            HelperMode.DAEMON,
            stdio=(NULL, PIPE, log),
            fds=[*namespaces.inherited],
            env=environment | inherited_settings,
        )


def agent_pid(folder: Path, node: LabNode) -> int | None:
    """Return the pid of a node's agent, or None if it is not running."""
    with suppress(OSError, ValueError):
        pid = int((node_folder(folder, node) / "agent.pid").read_text())
        if pid in namespaces.processes([node.namespace]):
            return pid
    return None


def namespaces_of(folder: Path) -> set[int]:
    """Return the inodes of the network namespaces in which a lab's agents run, including those whose names
    were deleted.
    """
    host_inode = Path("/proc/self/ns/net").stat().st_ino
    inodes = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
            if "agent" in words and any(word.startswith(f"{folder}/nodes/") for word in words):
                inodes.add((process / "ns/net").stat().st_ino)
    return inodes - {host_inode}


def _tail(log: Path) -> Iterator[str]:
    with suppress(OSError):
        yield from log.read_text().splitlines()[-5:]
