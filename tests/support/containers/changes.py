"""What `test_changes.py` shares with other tests."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.snapshot.files.container.changes_restore import RestoredChanges
from cw_snapshot.snapshot.files.container.changes_take import TakenChanges
from cw_snapshot.snapshot.files.container.resume_terms import ResumeTerms
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.runtimes import lookup
from tests.support.containers.runtimes import Box, Runtime
from tests.support.streams_in_memory import StreamsInMemory


def start(runtime: Runtime, script: str = "", **options: object) -> Box:
    box = runtime.run(["sh", "-ec", f"{script}\necho ready; exec sleep infinity"], **options)
    box.await_log("ready")
    return box


def sh(box: Box, script: str) -> str:
    return box.exec("sh", "-ec", script)


def root_of(box: Box) -> ContainerRoot:
    return ContainerRoot(box.pid, lookup.of_pid(box.pid).upper)


@dataclass
class Stored:
    metadata: dict
    streams: dict[str, FileContents]

    def restore_pages(self, record: FileRecord, fd: int) -> None:
        os.ftruncate(fd, self.streams[record.carried].size)
        for offset, data in self.streams[record.carried].parts:
            os.pwrite(fd, data, offset)

    def into(
        self, box: Box, policy: FilePolicy = FilePolicy.REFUSE, terms: ResumeTerms | None = None
    ) -> RestoredChanges:
        changes = RestoredChanges(self.metadata, root_of(box), policy, terms)
        changes.plan()
        changes.write(self.restore_pages, "tag", [])
        return changes


def take(box: Box, meanwhile: Callable[[], object] = str, mapped: tuple[str, ...] = ()) -> Stored:
    time.sleep(0.05)  # younger files are never read ahead
    changes = TakenChanges(root_of(box))
    store = StreamsInMemory()
    changes.preflight()
    changes.stream(store, may_flush=True)
    changes.prefetch(mapped)
    meanwhile()
    changes.wait(lambda: timedelta.max)
    changes.close()
    streams = changes.streams() | store.streams
    return Stored(json.loads(json.dumps(changes.metadata([]))), streams)
