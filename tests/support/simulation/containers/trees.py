"""What criu and cw-init do differently for a tree in a container."""

from __future__ import annotations

import json
import signal
from collections.abc import Mapping
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.restore.target import PlaceholderUnusableError
from cw_snapshot.snapshot.runtimes.container import Container as Description
from tests.support.simulation import trees
from tests.support.simulation.containers.standby import Container, container_with, containers
from tests.support.simulation.job import Cause, Tree, job
from tests.support.simulation.network import network
from tests.support.simulation.scheduler import scheduler


def describe(pid: int) -> Description | None:
    """Stands in for `lookup.of_pid`. Containers use their node's network, and belong to root."""
    if pid not in scheduler.processes:
        raise ProcessGoneError(pid=pid)
    container = container_with(job.trees[pid]) if pid in job.trees else containers.get(pid)
    if container is None:
        return None
    name = str(container.process.pid)
    return Description("podman", name, name, container.process.pid, "image", "digest")


def host_pid(init: int, ns_pid: int) -> int:
    """A restored tree is its own cw-init here. A tree that has started from the beginning has none."""
    if init not in containers:
        return init
    child = containers[init].child
    if not (child and child.alive):
        raise ProcessGoneError(pid=ns_pid)
    return child.process.pid


def lease_of(store: object, record: Any) -> Mapping[str, Any] | None:
    return trees.lease_of(store, SimpleNamespace(init=record.root_pid))


def _usable(into: Placeholder) -> Container:
    if not containers[into.pid].alive:
        raise PlaceholderUnusableError(pid=into.pid, why="it has ended")
    return containers[into.pid]


class _InContainer:
    """Builds a tree below a cw-init that holds the standby's tether."""

    _into: Placeholder

    def _build(self, like: Any, incarnation: Any) -> None:
        trees._work("enter the container", None, 0.05)
        container = _usable(self._into)
        tether = container.offered_tether
        if tether is None:
            raise PlaceholderUnusableError(pid=self._into.pid, why="fetching its descriptors failed")
        # The tree is there as soon as its cw-init is, so that it ends with the container.
        tree = Tree(incarnation, self._number, like.step, *self._files)
        self._simulated = tree
        self.launched = tree.launched
        container.trees.append(tree)
        trees._when_the_worker_dies(lambda: tree.released or self.abort())
        tether.descriptors += 1
        tether.put(b"begin")
        tether.on_hangup.append(lambda: tree.end(Cause.SIGNAL))
        status = self._files[1]

        def report_end() -> None:
            if status.exists():
                tether.put("exit {exit_code} {signal}".format(**json.loads(status.read_text())).encode())
            tether.close()

        tree.process.at_exit.append(report_end)
        trees._work("skeleton", tree, 0.5)


class TreeTake(trees.TreeTake):
    def __init__(self, tree: SimpleNamespace, **options: Any) -> None:
        super().__init__(tree, **options)
        self.container = describe(tree.simulated.process.pid)

    def metadata(self) -> dict[str, Any]:
        return super().metadata() | {"container": self.container.to_json()}


class TreeRestore(_InContainer, trees.TreeRestore):
    def __init__(self, metadata: Mapping[str, Any], *, into: Placeholder, **options: Any) -> None:
        super().__init__(metadata, **options)
        self._into = into
        _usable(into)

    def skeleton(self) -> None:
        # Only an attendant that leads a restore has streams, and only it may undo that restore.
        callers = [stream._channel.caller for stream in network.streams]
        job.incarnation(self._operation).makers = [caller for caller in callers if caller.role == "attendant"]
        super().skeleton()


class PausedTree(trees.PausedTree):
    def discard(self, *, spare_init: bool = False) -> None:
        tree = job.trees[self.top]
        if spare_init and tree.alive:
            tree._status.write_text(json.dumps({"exit_code": 128 + signal.SIGKILL, "signal": signal.SIGKILL}))
        super().discard()


class MigrationSource(trees.MigrationSource):
    def requirements(self, **_: object) -> dict[str, Any]:
        return super().requirements() | {"container": {}, "charged_bytes": 0, "threads": 1}

    def whole_bytes(self, size: Any) -> int:
        return size.private_bytes

    def pre_copy(self, sender: trees.PageSender, _: object = None) -> None:
        """Nothing is copied in advance."""
        sender.tree = self._simulated

    def paused_tree(self) -> PausedTree:
        return PausedTree(self._simulated.process.pid)


class MigrationTarget(_InContainer, trees.MigrationTarget):
    def __init__(self, *, container: SimpleNamespace, **options: Any) -> None:
        super().__init__(**options)
        self._into = container.placeholder


def migration_target(_required: object, into: Placeholder) -> SimpleNamespace:
    """Stands in for `container_requirements.target_for`."""
    _usable(into)
    return SimpleNamespace(placeholder=into, container=describe(into.pid), root=None, network=nullcontext)
