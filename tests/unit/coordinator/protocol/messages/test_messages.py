"""What mypy can't see: that a declared message fits the class that it is cast from, or validated into."""

from __future__ import annotations

from dataclasses import fields

import pytest

from cw_snapshot.coordinator.policy.healing.health_issues import GpuReading, NicReading, SensorReadings
from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.coordinator.protocol.messages import records, topics
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.storage.write.stats import WriteStats


@pytest.mark.parametrize(
    ("message", "record"),
    [
        (records.JobRecordJson, JobRecord),
        (records.LeaseJson, Lease),
        (records.WriteStatsJson, WriteStats),
    ],
)
def test_a_record_has_the_fields_of_its_dataclass(message: type, record: type) -> None:
    assert set(message.__annotations__) == {field.name for field in fields(record)}


@pytest.mark.parametrize(
    ("message", "model"),
    [
        (topics.HealthAnswer, SensorReadings),
        (topics.GpuHealthJson, GpuReading),
        (topics.NicHealthJson, NicReading),
    ],
)
def test_policies_read_every_field_of_a_health_answer(message: type, model: type[SensorReadings]) -> None:
    assert set(message.__annotations__) == set(model.model_fields)
