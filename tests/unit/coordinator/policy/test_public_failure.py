"""A hook's output may hold secrets, so users see only that it has failed."""

from unittest.mock import Mock

from cw_snapshot.coordinator.policy.jobs.state import HOOK_FAILED, JobStats
from cw_snapshot.coordinator.slurm.runner.fleet import JOB_LABEL, SlurmFleet

HIDDEN = "a hook failed; see the runner's log"


def test_the_code_decides_whatever_the_words():
    stats = JobStats()
    stats.record_failure("take", HOOK_FAILED, "curl -u me:secret failed")
    stats.record_failure("drill", "busy", "hook is the name of a busy job")
    assert stats.public_failure("take") == HIDDEN
    assert stats.public_failure("drill") == "hook is the name of a busy job"
    stats.record_success("take")
    assert stats.public_failure("take") == ""


def test_an_older_runner_has_stored_no_code():
    stats = JobStats(failing={"take": "hook 'curl -u me:secret' failed", "drill": "no room"})
    assert [stats.public_failure(task) for task in stats.failing] == [HIDDEN, "no room"]


def test_the_view_of_slurms_jobs_hides_a_hook():
    stats = JobStats()
    stats.record_failure("take", HOOK_FAILED, "curl -u me:secret failed")
    fleet = SlurmFleet(Mock(), print)
    fleet.note_jobs([Mock(id="job", labels={JOB_LABEL: "7"})], {"job": Mock(stats=stats)})
    assert [status.takes.failure for status in fleet._statuses] == [HIDDEN]
