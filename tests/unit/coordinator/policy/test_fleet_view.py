"""The reason of a job that has a node of another version."""

from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView


def test_another_version_is_named_in_place_of_its_effects_only():
    jobs = [
        FleetJob("1", "alice", "n[1-4]", 8, saved_at_notice=True),
        FleetJob("2", "alice", "n3", 8, code="between-steps"),
        FleetJob("3", "alice", "n3", 8, code="no-requeue"),
        FleetJob("4", "alice", "n[1-2],n30", 8),
    ]
    view = FleetView(jobs).with_other_versions({"n3": "0.3.0", "n4": "0.3.0"})
    assert [(job.code, job.evidence) for job in view.jobs] == [
        ("version-differs", "the agents of n3, n4 run 0.3.0"),
        ("version-differs", "the agent of n3 runs 0.3.0"),
        ("no-requeue", ""),
        ("", ""),
    ]
    assert not view.saved_at_notice
