"""The commit of a large job fits, or its take is refused before the pause."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from cw_snapshot.coordinator.node.phases.take_errors import CommitTooLargeError
from cw_snapshot.coordinator.operations.commits.building import refuse_large_commit
from cw_snapshot.coordinator.protocol.messages.records import JobRecordJson
from cw_snapshot.coordinator.protocol.messages.summary import records_of, summary_of, summary_of_records
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.format.commit import Commit, decode_commit, encode_commit, node_manifests
from cw_snapshot.storage.format.manifest import ManifestRef

NODES = 2048
ARGUMENTS = [f"--option-{number:03}={'x' * 57}" for number in range(100)]


def records(count: int) -> list[JobRecordJson | None]:
    return [{"id": "job", "command": ["torchrun", f"--node-rank={n}", *ARGUMENTS]} for n in range(count)]


def test_2048_nodes_with_commands_of_7_kb_commit() -> None:
    taken = [*records(NODES - 3), {"id": "job", "command": ["other"]}, {"id": "job"}, None]
    refuse_large_commit(taken)
    refs = [ManifestRef(f"{n:064x}", 1, None, f"{n:064x}", f"{n:064x}") for n in range(NODES)]
    groups = [range(first, NODES, NODES // 8) for first in range(NODES // 8)]
    nodes = node_manifests([f"node-{n}" for n in range(NODES)], refs, groups)
    now, cipher = datetime.now(UTC), RepositoryCipher("ab" * 16)
    commit = Commit("job", "20261130T160742Z-1a2b3c4d", 0, now, nodes, summary=summary_of_records(taken))
    data = bytes(encode_commit(commit, cipher))
    assert len(data) < 600 * NODES
    read = decode_commit(data, commit.ref, cipher)
    assert read.nodes == nodes and records_of(summary_of(read)) == taken


def test_a_small_job_s_records_keep_their_commands() -> None:
    assert summary_of_records(records(100)) == {"records": records(100)}


def test_commands_that_all_differ_are_refused() -> None:
    with pytest.raises(CommitTooLargeError, match="2048 trees"):
        refuse_large_commit([{"command": [f"{n}{'x' * 7000}"]} for n in range(NODES)])


def test_former_addresses_count_too() -> None:
    with pytest.raises(CommitTooLargeError) as refused:
        refuse_large_commit(records(12), job_size=18 << 20)
    assert "former addresses" in refused.value.fix
