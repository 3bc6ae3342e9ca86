"""Of two machines' records of a job, the nodes choose."""

from __future__ import annotations

from dataclasses import asdict, replace

import pytest

from cw_snapshot.coordinator.admin.import_export.choice import RecordedJob, best_record, relocated
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, OpenMigration

THEN, LATER = "2026-01-01T00:00:00+00:00", "2026-01-02T00:00:00+00:00"
FIRST = ClusterJob("j", 0, ["n1", "n2"], ["train"], THEN)
MOVED = replace(FIRST, nodes=["n1", "n3"])
RESTORED = replace(FIRST, incarnation=1, started=LATER, restored_from="s")
ALL = ["n1", "n2", "n3"]
LEFT = TreeRecord("n2", 1, 0, "ended", 0, THEN)


def trees(job):
    return [
        TreeRecord(node, tree, job.incarnation, "running", None, job.started, job.restored_from)
        for tree, node in enumerate(job.nodes)
    ]


@pytest.mark.parametrize(
    ("right", "wrong", "seen", "awake"),
    [
        (MOVED, FIRST, [*trees(MOVED), LEFT], ALL),
        (MOVED, FIRST, [trees(MOVED)[0], LEFT], ["n1", "n2"]),
        (RESTORED, FIRST, trees(RESTORED), ALL),
        (RESTORED, FIRST, [], []),
        (
            replace(FIRST, started=LATER),
            replace(FIRST, stopped=True),
            trees(replace(FIRST, started=LATER)),
            ALL,
        ),
        (replace(FIRST, stopped=True), FIRST, [LEFT], ALL),
    ],
    ids=["migrated", "to a silent node", "restored", "all silent", "started again", "stopped"],
)
def test_the_order_of_imports_does_not_matter(right, wrong, seen, awake):
    records = [RecordedJob(right), RecordedJob(wrong)]
    assert best_record(records, seen, awake) == best_record(records[::-1], seen, awake) == records[0]


def test_a_record_that_the_nodes_contradict_is_never_chosen():
    assert best_record([RecordedJob(FIRST)], trees(MOVED), ALL) is None
    assert best_record([RecordedJob(FIRST)], trees(replace(FIRST, incarnation=1, started=LATER)), ALL) is None
    assert relocated(FIRST, trees(MOVED)).job == MOVED


@pytest.mark.parametrize("side", [FIRST, MOVED])
def test_an_open_migration_fits_either_side(side):
    record = RecordedJob(FIRST, OpenMigration("op", "j", "n3", ALL, asdict(MOVED)))
    assert best_record([record], trees(side), ALL) == record
