"""The coordinator's side of leases, against real witnesses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.lease_quorum import NoMajorityError
from cw_snapshot.coordinator.diagnostics.lease_checks import check_leases
from cw_snapshot.coordinator.diagnostics.witness_health import check_witnesses, witness_warnings
from cw_snapshot.coordinator.protocol.messages.records import lease_json
from cw_snapshot.snapshot.findings import Severity
from tests.support.coordinator.witnesses import Witnesses


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Witnesses(tmp_path, monkeypatch)


def health_of(site, job):
    return check_witnesses([job], site.cluster)[job.id]


def test_a_fence_ends_the_renewals_for_good(site):
    job, lease = site.start()
    site.dead.add("n3")
    assert leases.fence(job.id, 0, site.cluster).left == pytest.approx({0: 30.55, 1: 30.55})
    site.restart("n1")
    assert site.renew(lease) == set()


def test_a_minority_fences_nothing(site):
    job, _ = site.start()
    site.dead = {"n2", "n3"}
    with pytest.raises(NoMajorityError):
        leases.fence(job.id, 0, site.cluster)


def test_a_witness_counts_only_once_it_renews(site):
    job, lease = site.recover_without("n2")
    assert site.renew(lease) == {"n1", "n3"}
    (warning,) = witness_warnings([job], site.cluster)
    assert "n2 of the witnesses n1, n2, n3 does not have the lease: one more dead witness ends" in warning

    assert leases.send_missed_lease(job, site.cluster) == ["n2"], "it does not wait for a term"
    assert health_of(site, job).margin == 0
    assert site.renew(lease) == {"n1", "n2", "n3"}
    assert health_of(site, job).margin == 1


def test_doctor_warns_and_its_fix_sends_the_lease(site):
    job, lease = site.recover_without("n2")
    (finding,) = check_leases([job], site.cluster, fix=False)
    assert finding.severity is Severity.WARNING and "doctor --fix" in finding.fix
    assert "n2" not in site.renew(lease)
    (finding,) = check_leases([job], site.cluster, fix=True)
    assert (finding.severity, finding.what) == (Severity.OK, "sent the lease of job j to n2")
    assert "n2" in site.renew(lease)


def test_the_lease_before_stays_ended_if_the_new_one_is_withdrawn(site):
    _, first = site.start()
    job, lease = site.recover_without("n2")
    leases.send_missed_lease(job, site.cluster)
    for witness in site.witnesses.values():
        witness.answer({"job": "j", "withdraw": lease.serial})
    assert len(site.renew(first)) < 2


def test_a_lease_that_has_lost_does_not_displace_the_running_one(site):
    job, lease = site.start()
    rival = replace(lease, serial=200, incarnation=1, key="ab")
    site.witnesses["n1"].answer({"job": "j", "admit": lease_json(rival), "gone": ["100-0", "100-1"]})
    site.dead.add("n3")  # so that n1 is heard
    assert leases.send_missed_lease(replace(job, incarnation=1), site.cluster) == []
    site.dead.clear()
    assert site.renew(lease) == {"n2", "n3"}


def test_the_guards_of_other_witnesses_are_waited_for(site):
    job, lease = site.recover_without("n2", on="n2 n4 n5")
    job = replace(job, witnesses=list(lease.witnesses))
    assert leases.send_missed_lease(job, site.cluster) == []
    site.time += 31
    assert leases.send_missed_lease(job, site.cluster) == ["n2"]


def test_a_witness_that_gets_no_requests_does_not_count(site):
    job, lease = site.start()
    for _ in range(11):
        assert health_of(site, job).margin == 1, "a few datagrams may be lost"
        site.renew(lease, blocked="n3")
    assert health_of(site, job).not_reached == ("n3",)
    assert "Let UDP pass" in health_of(site, job).warning(["j"])


def test_a_dead_tree_shows_nothing_about_the_witnesses(site):
    job, lease = site.start()
    site.time += 20
    site.restart("n3")
    site.renew(lease, trees=(0,))
    assert health_of(site, job).margin == 1


def test_the_witnesses_of_the_lease_count_and_not_those_of_a_changed_file(site):
    job, _ = site.start(on="n1 n4 n5")
    assert (health_of(site, job).witnesses, health_of(site, job).margin) == (("n1", "n4", "n5"), 1)


def test_the_calls_to_a_witness_do_not_grow_with_the_jobs(tmp_path, monkeypatch):
    site = Witnesses(tmp_path, monkeypatch)
    jobs = [site.start(f"j{number}")[0] for number in range(4)]
    site.dead.add("n3")
    assert {health.margin for health in check_witnesses(jobs, site.cluster).values()} == {0}
    assert site.calls == {"n1": 2, "n2": 2, "n3": 1}


def test_a_restarted_witness_does_not_date_a_death(site):
    job, lease = site.start()
    site.dead.add("n2")
    site.time += 25
    site.restart("n3")
    site.renew(lease, trees=(0,))
    status = leases.lease_status(job.id, site.cluster)
    assert status.silent_for == {0: 0, 1: 26}
    assert status.left[1] > 29, "the proof still counts from the restart"

    site.restart("n1")
    site.renew(lease, trees=(0,))
    assert leases.lease_status(job.id, site.cluster).silent_for == {0: 0}, "nobody knows any more"
