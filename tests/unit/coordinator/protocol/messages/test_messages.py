"""What mypy can't see: that a declared message fits the class that it is cast from, or validated into."""

from __future__ import annotations

from dataclasses import fields

import pytest

from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.coordinator.protocol.messages import records
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.storage.write.stats import WriteStats


@pytest.mark.parametrize(
    ("message", "record"),
    [
        (records.LeaseJson, Lease),
        (records.WriteStatsJson, WriteStats),
    ],
)
def test_a_record_has_the_fields_of_its_dataclass(message: type, record: type) -> None:
    assert set(message.__annotations__) == {field.name for field in fields(record)}


def test_other_nodes_read_only_what_a_job_record_has() -> None:
    assert set(records.JobRecordJson.__annotations__) <= {field.name for field in fields(JobRecord)}
