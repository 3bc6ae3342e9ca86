"""Real Open MPI and sshd in an MPIJob. The operator is a stand-in."""

from __future__ import annotations

import json
import secrets
import shutil

import pytest

from tests.support.kubernetes import images, open_mpi
from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.deployment import losses, name_of
from tests.support.kubernetes.disruptions import dead, evict, finish, preempt, stepping, steps, uid_of
from tests.support.kubernetes.pods import node_of
from tests.support.kubernetes.protected import LabelledTenant

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.every_case, pytest.mark.timeout(1500)]

_TRAINING = ["python3", "/data/mpi_steps.py"]
_SSHD_LISTENS = {"tcpSocket": {"port": open_mpi.PORT}, "periodSeconds": 2}
_FAILS_ONCE = '[ -e /data/fail.log ] && exec "$@"; until [ -e /data/fail.log ]; do sleep 1; done; exit 1'
_REPORT = """
import json, os
with open(f"/data/rank.{os.environ['OMPI_COMM_WORLD_RANK']}", "w") as report:
    json.dump({**os.environ, "maps": open("/proc/self/maps").read()}, report)
"""


@pytest.fixture(scope="module", autouse=True)
def image(site):
    site.cluster.load_image(open_mpi.archive())


def mpi_job(team, program, *, is_root, **worker):
    team.allow_any_pod()
    shutil.copy(images.CHECKOUT / "tests/support/jobs/mpi_steps.py", team.data)
    job = open_mpi.mpi_job(team, program, is_root=is_root, readinessProbe=_SSHD_LISTENS, **worker)
    job["spec"]["launcherCreationPolicy"] = "WaitForWorkersReady"
    return job


def named(pods, word):
    return next(pod for pod in pods if word in pod["metadata"]["name"])


@pytest.fixture(scope="module")
def undisturbed(site, image):
    """The results of the same MPIJob without us."""
    twin = LabelledTenant(site, f"twin-{secrets.token_hex(2)}")
    try:
        site.cluster.kubectl("label", "namespace", twin.name, "cw-snapshot/protect-")
        site.cluster.apply(mpi_job(twin, _TRAINING, is_root=False))
        finish(twin, "mpijob")
        assert len(losses(twin.data)["losses.3"]) == 2020
        return losses(twin.data)
    finally:
        twin.remove()


def resumed(team, before, victim):
    """Return the pods once they step after a restore. Ranks go on for a while without their launcher."""

    def is_restored():
        new_pods = [pod for pod in team.pods("Running") if uid_of(pod) not in map(uid_of, before)]
        return any("goes on from" in team.kubectl("logs", name_of(pod)) for pod in new_pods)

    until("it is restored", is_restored, 150)
    return stepping(team, 3, [victim])


def assert_survives_a_death(team, victim, undisturbed):
    before = team.all_pods()
    with dead(team, node_of(victim)) as prove:
        prove()
        resumed(team, before, victim)
        assert steps(team) < 2000, "no all-to-all has run yet"
        finish(team, "mpijob")
    assert losses(team.data) == undisturbed
    assert not team.events("StartedAnew")


def test_a_users_job_survives_a_workers_preemption_and_the_launchers_death(labelled, undisturbed):
    team = labelled()
    # With a variable of ours, the ranks also load our library for sessions, which a restore must bring along.
    variables = [{"name": "CW_HARMLESS_FILES", "value": "slow"}]
    probe = _SSHD_LISTENS | {"failureThreshold": 2}
    team.cluster.apply(mpi_job(team, _TRAINING, is_root=False, env=variables, livenessProbe=probe))
    pods = stepping(team, 3)
    victim = named(pods, "worker-0")
    team.wait_for_adoption()
    preempt(team, victim)
    pods = resumed(team, pods, victim)
    team.wait_for_codes("no-retry-at-reboot")  # its workers have the default restartPolicy
    assert_survives_a_death(team, named(pods, "launcher"), undisturbed)


def test_roots_job_survives_a_failed_launch_an_eviction_and_a_workers_death(labelled, undisturbed):
    team = labelled()
    job = mpi_job(team, _TRAINING, is_root=True)
    roles = job["spec"]["mpiReplicaSpecs"]
    roles["Worker"]["restartPolicy"] = "OnFailure"
    (launcher,) = roles["Launcher"]["template"]["spec"]["containers"]
    launcher["command"][:0] = ["sh", "-c", _FAILS_ONCE, "sh"]
    team.cluster.apply(job)
    team.wait_for_adoption()
    (team.data / "fail.log").touch()
    until("the second launch makes steps", lambda: steps(team) > 2, 120)
    team.wait_for_adoption()

    pods = team.all_pods()
    victim = named(pods, "launcher")
    evict(team, victim)
    pods = resumed(team, pods, victim)
    team.wait_for_codes("")
    assert_survives_a_death(team, named(pods, "worker-1"), undisturbed)


def test_restored_workers_stay_for_a_start_from_the_top(labelled, undisturbed):
    """The operator would not replace them."""
    team = labelled()
    team.cluster.apply(mpi_job(team, _TRAINING, is_root=False))
    pods = stepping(team, 3)
    team.wait_for_adoption()
    evict(team, named(pods, "launcher"))
    pods = resumed(team, pods, named(pods, "launcher"))

    # A new launcher finds that the job's files have changed since its snapshot.
    with dead(team, node_of(named(pods, "launcher"))) as prove:
        (team.data / "slow").unlink()
        prove()
        team.kubectl("wait", "--for=condition=Succeeded", "mpijob/llama", "--timeout=180s")
    assert "/data/slow" in team.events("StartedAnew")
    assert losses(team.data)["losses.0"][-2020:] == undisturbed["losses.0"]


@pytest.mark.parametrize("is_root", [False, True], ids=["user", "root"])
def test_the_ranks_of_a_gpu_job_get_our_libraries_and_their_pods_variables(labelled, is_root):
    team = labelled("gpus")
    team.cluster.offer_gpus()
    (team.data / "report.py").write_text(_REPORT)
    worker = {"resources": {"limits": {"nvidia.com/gpu": 1}}, "env": [{"name": "SECRET", "value": "1"}]}
    if is_root:  # as in Volcano's examples
        worker["command"] = ["sh", "-c", "mkdir -p /run/sshd; /usr/sbin/sshd -De; exit 1"]
    forwarded = ["-x", "LD_PRELOAD=libm.so.6", "-x", "CWSNAP_NCCL_OFFER"]
    team.cluster.apply(mpi_job(team, [*forwarded, "python3", "/data/report.py"], is_root=is_root, **worker))
    finish(team, "mpijob")

    ranks = [json.loads((team.data / f"rank.{rank}").read_text()) for rank in range(4)]
    assert [rank["CWSNAP_NCCL_OFFER"].rpartition("-")[2] for rank in ranks] == ["1", "1", "2", "2"]
    for rank in ranks:
        assert "/libcwnccl.so" in rank["maps"] and rank["LD_PRELOAD"].endswith(":libm.so.6")
        assert (rank.get("SECRET"), rank.get("OWN")) == (None, None if is_root else "a b")
