"""List TCP listeners. From them the coordinator decides which ports of an address can lead to a tree that no
longer has it (docs/internals/routes.md).
"""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.topics import ListenersAnswer, ListenersQuestion
from cw_snapshot.coordinator.records.jobs.local import tree_store, tree_stores
from cw_snapshot.coordinator.records.jobs.termination import wait_for_remaining_processes
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.network.netns import network_of


def answer(_node: str, settings: Settings, question: ListenersQuestion) -> ListenersAnswer:
    """Answer the coordinator's question `listeners`: those of one tree, or all of this node once the job's
    ended trees have closed theirs.
    """
    job = question["job"]
    tree = question["tree"]
    descriptor_targets = set[str]()
    if tree is None:
        for store in tree_stores(settings.state_dir).values():
            wait_for_remaining_processes(store, job)
        listeners = tcp_diag.sockets(tcp_diag.TcpState.LISTEN)
    else:
        root = tree_store(settings.state_dir, tree).running(job).root_pid
        for member in trees.find(root).living:
            with dropping(procfs.ProcessGoneError):
                descriptor_targets.update(descriptor.target for descriptor in procfs.descriptors(member.pid))
        with network_of(root):  # a container may have its own
            listeners = tcp_diag.sockets(tcp_diag.TcpState.LISTEN)
        listeners = [listener for listener in listeners if f"socket:[{listener.inode}]" in descriptor_targets]
    return {"listeners": [f"{listener.local}:{listener.local_port}" for listener in listeners]}
