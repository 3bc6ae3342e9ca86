"""What a snapshot says about its tree is looked at once, where it is read."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ManifestDamagedError, UnsupportedFormatError
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.tree_facts import tree_facts

FILE = asdict(FileRecord(1, "/data", 0, 0, 10, 0o100644))


def stored(repository: Repository, metadata: dict[str, Any]) -> ManifestRef:
    with TreeWriter(repository, LocalBroker(repository.load_index()), threads=1, memory=128 << 20) as writer:
        writer.add_stream("pages/1", BytesSource(b"x" * 4096), "1", None)
        return writer.finish(metadata)


@pytest.mark.parametrize(
    ("facts", "error", "told"),
    [
        ({"schema": "cw-snapshot/tree/9"}, UnsupportedFormatError, "tree/9"),
        ({"files": [FILE | {"new": 1}]}, UnsupportedFormatError, r"files\[0\].new"),
        ({"files": [FILE | {"size": -1}]}, ManifestDamagedError, "size can't be"),
        ({"files": [FILE | {"carried": "pages/1"}]}, ManifestDamagedError, "pages/1"),
    ],
)
def test_what_is_refused(tmp_path: Path, facts: dict[str, Any], error: type[Exception], told: str) -> None:
    """What a newer version has written is no damage: `resume-or-run` would give the snapshot up."""
    repository = Repository.init(DirectoryBackend(tmp_path / "repository", create=True))
    assert open_tree(repository, stored(repository, tree_facts())).metadata == tree_facts()
    with pytest.raises(error, match=told):
        open_tree(repository, stored(repository, tree_facts(**facts)))
