"""Rebuild a job as a move does: stage its pages, let it change, stage what differs. Prints a JSON report.

    python staged_restore.py ROOT LOG [limit | unmarked | misnamed]

It prints "staged" in between and waits for a line. It is a program of its own, because the messages of two
criu releases don't go into one process.
"""

from __future__ import annotations

import json
import os
import resource
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, take_limits
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.session import CriuSession
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.kernel.timing import RestoreLimits
from cw_snapshot.snapshot.memory import families
from cw_snapshot.snapshot.memory.staging import remap_plan
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.snapshot.take.tree_take import TreeTake

LONG = timedelta(minutes=2)
NAME = f"test-{os.getpid()}"


@dataclass
class Copy:
    metadata: dict[str, Any]
    files: dict[str, bytes]
    pages: dict[int, dict[int, bytes]]

    def put_images(self, node: TreeRestore) -> None:
        for name, sink in node.image_sinks({name: len(data) for name, data in self.files.items()}).items():
            os.write(sink.fd, self.files[name])


def copy_of(root: int) -> Copy:
    families.MIN_SHARED_PAGES = sys.maxsize  # a move's images have no families
    limits = take_limits(DeadlineInputs(10, 1 << 30), LONG, stop=False)
    node = TreeTake(tree.find(root), criu=find_criu(), name=f"{NAME}-take", limits=limits)
    files, pages = {}, {}
    try:
        for phase in (node.open, node.stop, node.skeleton, node.shadow, node.go):
            phase()
        for stream in node.streams():
            found = {}
            for start, size in stream.source.runs():
                data = memoryview(bytearray(size))
                stream.source.read_into(start, data)
                found |= {start + at: bytes(data[at : at + PAGE_SIZE]) for at in range(0, size, PAGE_SIZE)}
            if stream.size is None:
                pages[int(stream.name.removeprefix("pages/"))] = found
            else:
                files[stream.name] = b"".join(found.values())[: stream.size]
        return Copy(node.metadata(), files, pages)
    finally:
        node.abort()


def rebuild(node: TreeRestore, root: int, first: Copy) -> dict[str, Any]:
    first.put_images(node)
    staging = node.start()
    for task in images.tasks(node.images):
        own, parents = first.pages.get(task.ns_pid, {}), first.pages.get(task.parent, {})
        staging.share(task.ns_pid, task.parent, [(at, PAGE_SIZE) for at in own if own[at] == parents.get(at)])
        staging.write(task.ns_pid, [(at, own[at]) for at in own if own[at] != parents.get(at)])
    input("staged\n")
    last = copy_of(root)
    tree.kill(tree.find(root).members)

    def send(third: int) -> None:
        """A third of the changed pages, and junk for those that follow."""
        for pid, own in last.pages.items():
            changed = [at for at in own if own[at] != first.pages.get(pid, {}).get(at)]
            staging.write(pid, [(at, own[at]) for at in changed[third::3]])
            staging.write(pid, [(at, b"?" * PAGE_SIZE) for n, at in enumerate(changed) if n % 3 > third])

    node.discard_images(last.metadata)
    last.put_images(node)
    node.plan(FilePolicy.REFUSE)
    node.prepare(lambda *_: None, "test")
    send(0)
    request = CriuSession.request
    CriuSession.request = lambda *words: (request(*words), send(1))
    node.skeleton()
    send(2)
    node.fill({pid: [(at, PAGE_SIZE) for at in own] for pid, own in last.pages.items()})
    restored = node.go()
    node.end()
    return {
        "root": restored,
        "adopted": staging.adopted_bytes,
        "poured": staging.poured_bytes,
        "notes": node.notes,
    }


def main(root: str, log: str, fault: str = "") -> dict[str, Any]:
    marked = remap_plan._marked_entries
    if fault == "limit":
        resource.setrlimit(resource.RLIMIT_AS, (1 << 40, resource.RLIM_INFINITY))
    elif fault == "unmarked":  # like a criu that maps memory behind our back
        remap_plan._mark_for_remap = lambda *_: None
    elif fault == "misnamed":
        remap_plan._marked_entries = lambda vma, size, madv, step: marked(vma, size, madv, step - 1)
    first = copy_of(int(root))
    status = Path(log).parent / "staged" / "status.json"
    status.parent.mkdir(exist_ok=True)
    limits = RestoreLimits(LONG, LONG)
    node = TreeRestore(
        first.metadata,
        criu=find_criu(),
        name=NAME,
        log=Path(log),
        status=status,
        limits=limits,
        until=os.getppid(),
    )
    try:
        return rebuild(node, int(root), first)
    except CwError as error:
        node.abort()
        return {"error": type(error).__name__, "evidence": [error.message, *error.evidence]}


if __name__ == "__main__":
    print(json.dumps(main(*sys.argv[1:])))
