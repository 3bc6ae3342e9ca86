"""P15 and P8 in a labelled namespace: jobs behave as without us, whatever of ours is away."""

from __future__ import annotations

import json
import os
import signal
import time
from contextlib import contextmanager, nullcontext

import pytest
import yaml

from cw_snapshot.coordinator.schedulers.kubernetes.pods import has_ended
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import NODES, until
from tests.support.kubernetes.deployment import OWN_WRAPPER, losses, name_of
from tests.support.kubernetes.pods import APART, undisturbed

pytestmark = [pytest.mark.slow, pytest.mark.root]

OPTED_OUT = {"cw-snapshot/protect": "false"}
IDLE = "while :; do sleep 0.2; done"
FREE_EVICTIONS = {
    "rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]
}
"""With this, a Job that allows no retry is protected all the same."""


def is_wrapped(pod):
    return "cw-snapshot/wrapped" in pod["metadata"]["labels"]


def test_output_and_status_are_the_same(labelled) -> None:
    team = labelled()
    show = "import os, signal; "
    show += "print(sorted(os.environ), os.listdir('/proc/self/fd'), signal.pthread_sigmask(0, []))"
    containers = {
        "fails": {"command": ["sh", "-c", "sleep 5; echo $0 >&2; exit 75", "$(WORLD_SIZE) $$(x) --help"]},
        "crashes": {"command": ["python3", "-c", "import ctypes; ctypes.string_at(0)"]},
        "inherits": {"command": ["python3"], "args": ["-c", show]},
        "of-image": {"image": images.WITH_ENTRY_POINT},
        "own-args": {"image": images.WITH_ENTRY_POINT, "args": ["", "--pod", "two words"]},
    }
    for name, fields in containers.items():
        for suffix, labels in (("with", {}), ("without", OPTED_OUT)):
            template = team.template()
            template["metadata"]["labels"] |= labels | {"case": name}
            del template["spec"]["containers"][0]["command"]
            template["spec"]["containers"][0] |= fields
            team.submit(
                "job", template, name=f"{name}-{suffix}", backoffLimit=0, podFailurePolicy=FREE_EVICTIONS
            )
    until("all have ended", lambda: len(team.pods("Failed") + team.pods("Succeeded")) == 2 * len(containers))
    results = {True: {}, False: {}}
    for pod in team.all_pods():
        status = pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"]
        results[is_wrapped(pod)][pod["metadata"]["labels"]["case"]] = (
            status,
            team.kubectl("logs", name_of(pod)),
        )
    assert results[True] == results[False]
    assert results[True]["of-image"] == (0, "[default]\n")


def test_a_deleted_job_gets_its_signal_and_its_own_grace_period(labelled) -> None:
    team = labelled()
    template = team.template(script=f"trap 'echo yes >/data/signalled' TERM; {IDLE}")
    template["spec"]["terminationGracePeriodSeconds"] = 3
    team.submit("job", template)
    team.wait_for_adoption()
    team.kubectl("delete", "job", "llama")
    until("the pod is gone", lambda: not team.all_pods(), 40)
    assert team.written("signalled")
    assert not any(record["generation"]["has_snapshot"] for record in team.records())


def test_a_job_that_fails_by_itself_starts_from_the_top(labelled) -> None:
    team = labelled("often")
    script = f"echo start >>/data/starts; [ -e /data/slow ] || {IDLE}; "
    script += "while [ -e /data/slow ]; do sleep 1; done; exit 1"
    team.submit("jobset", team.template(2, script), 2)
    team.wait_for_codes("")
    (team.data / "slow").unlink()
    until("both have started again", lambda: team.written("starts").count("start") == 4, 90)
    team.wait_for_codes("")
    assert not team.events("Restored") + team.events("RolledBack")


def test_jobs_that_cannot_be_protected_run_and_are_listed(labelled) -> None:
    team = labelled()
    team.cluster.offer_gpus()

    def noting(name):
        return team.template(script=f"echo runs >/data/{name}; {IDLE}")

    ray = noting("ray")
    owner = {"apiVersion": "ray.io/v1", "kind": "RayCluster", "name": "ray", "uid": "1", "controller": True}
    ray["metadata"] |= {"name": "head", "namespace": team.name, "ownerReferences": [owner]}
    team.cluster.apply({"apiVersion": "v1", "kind": "Pod", **ray})
    team.submit("job", noting("queue"), 2, "queue", completionMode="NonIndexed")
    out = noting("out")
    out["metadata"]["labels"] |= OPTED_OUT
    team.submit("job", out, name="out")
    gpus = noting("gpus")
    gpus["spec"]["containers"][0]["resources"] = {"limits": {"nvidia.com/gpu": 2}}
    team.submit("job", gpus, name="gpus")
    assert all(map(team.written, ["ray", "queue", "out", "gpus"]))
    team.wait_for_codes("other-owner", "no-ranks", "opted-out", "gpu-off")
    assert "0 of 4 running jobs are protected, with 0 of 2 GPUs" in team.site.status()
    until("the Events are there", lambda: team.events("Unprotected").count("Fix:") == 3)
    assert "(RayCluster)" in team.events("Unprotected")

    observed = labelled("observed")
    observed.submit("job", observed.template(script=IDLE))
    observed.wait_for_codes("observed")


def test_all_ranks_get_the_same_variables_for_nccl_without_any_agent(labelled) -> None:
    team = labelled("gpus")
    team.cluster.offer_gpus()
    template = team.template(
        script="[ -e $LD_PRELOAD -a -e $CWSNAP_HOOK_FOLDER/sitecustomize.py ] && "
        "echo $LD_PRELOAD $CWSNAP_NCCL_JOB ${CWSNAP_NCCL_OFFER%,*} $CWSNAP_NCCL_CHECKED "
        f">/data/$JOB_COMPLETION_INDEX; {IDLE}"
    )
    (training,) = template["spec"]["containers"]
    sidecar = training | {"name": "first", "command": ["sleep", "inf"]}
    training |= {"name": "second", "resources": {"limits": {"nvidia.com/gpu": 1}}}
    template["spec"] |= {"containers": [sidecar, training], "affinity": APART}
    with team.site.agents_away(*NODES):
        for node in NODES:  # each has published something else
            published = f"\nCWSNAP_NCCL_CHECKED={node} CWSNAP_HOOK_FOLDER=/on/the/host\n"
            (team.cluster.folder / node / "var/lib/cw-snapshot/gpu-features").write_text(published)
        team.submit("job", template, 2)
        assert team.written("0") == team.written("1")
        assert team.written("0").split()[-1] in NODES
        assert team.written("0").startswith("/.cw-snapshot/builds/")
        assert "NCCL_NVLS_ENABLE=0" in team.written("0")
        until("the driver says why", lambda: "no working agent" in team.events("Unprotected"))
    team.wait_for_adoption()


def test_a_manifest_with_its_own_standby_is_not_wrapped_twice(labelled) -> None:
    team = labelled("often")
    claim = (OWN_WRAPPER / "claim.yaml").read_text().replace("training", team.name)
    team.cluster.apply(*yaml.safe_load_all(claim), team.example("job.yaml"))
    first = team.training()
    assert not is_wrapped(first[0])
    team.wait_for_codes("")
    team.kubectl("delete", "pod", name_of(first[0]))
    team.training(after=first)
    assert team.finish() == ["done"]
    assert losses(team.data) == undisturbed(1)


def test_copied_labels_owners_and_ids_reach_nothing_of_another_namespace(labelled) -> None:
    victim = labelled()
    victim.submit("job", victim.template())
    (pod,) = victim.training()
    victim.wait_for_adoption()
    victim.suspend("job", True)
    until("it is saved", lambda: not victim.all_pods())
    (saved,) = victim.records()

    other = labelled()
    run = saved["run"]["name"]
    ask = f"""
import socket
for name in ("{run}", "{victim.name}.{run}", "../runs/{victim.name}.{run}"):
    for kind in ("term", "ended", "start"):
        link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        link.connect("/.cw-snapshot/pod/driver.sock")
        link.send(f"1 {{kind}} 9999\\0run={{name}}\\0job-id={{name}}".encode())
        print(link.recv(999).decode())
"""
    script = 'echo $(python3 -c "$0"; echo >/.cw-snapshot/x || echo read-only) >/data/answers'
    copy = other.template(script=script)
    copy["spec"]["containers"][0]["command"].append(ask)
    # The second owner keeps the garbage collector away.
    owners = [
        *pod["metadata"]["ownerReferences"],
        {"apiVersion": "a.b/v1", "kind": "C", "name": "d", "uid": "1"},
    ]
    owners[0]["name"] = f"../../{victim.name}/jobs/llama"
    copy["metadata"] = {
        "name": name_of(pod),
        "namespace": other.name,
        "labels": pod["metadata"]["labels"],
        "ownerReferences": owners,
    }
    other.cluster.apply({"apiVersion": "v1", "kind": "Pod", **copy})
    assert other.written("answers") == "pass noted over pass noted over read-only"
    assert other.records() == []
    assert victim.records() == [saved]

    writer = other.template(script=IDLE)
    writer["spec"]["volumes"][1] = {"name": "shm", "csi": {"driver": "cw-snapshot"}}
    other.submit("job", writer)
    until("the mount is refused", lambda: "readOnly: true" in other.events("FailedMount"))


def seconds_to_start(team, name, labels):
    template = team.template(script=f"echo runs >/data/{name}; {IDLE}")
    template["metadata"]["labels"] |= labels
    template["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "n1"}
    began = time.time()
    team.submit("job", template, name=name)
    team.written(name)
    return (team.data / name).stat().st_mtime - began


@contextmanager
def hanging(site, container, node=None):
    pods = [pod for pod in site.cluster.pods("cw-snapshot") if name_of(pod).startswith(container)]
    pods = [pod for pod in pods if node in (None, pod["spec"]["nodeName"]) and not has_ended(pod)]
    pids = [pid for pod in pods for pid in site.cluster.pids(pod, container)]
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextmanager
def with_webhook(site):
    site.install(admission="webhook")
    try:
        yield
    finally:
        site.install()


@pytest.mark.parametrize(
    ("away", "code"),
    [
        ("nothing", ""),
        ("agent", "no-agent"),
        ("hung agent", "no-agent"),
        ("repository", "takes-fail"),
        ("webhook", "not-wrapped"),
    ],
)
def test_a_new_pod_starts_in_time_and_is_listed(site, labelled, away, code) -> None:
    team = labelled("often")
    outages = {
        "nothing": nullcontext(),
        "agent": site.agents_away("n1"),
        "hung agent": hanging(site, "agent", "n1"),
        "repository": site.repository_away(),
        "webhook": hanging(site, "webhook"),
    }
    usual = seconds_to_start(team, "usual", OPTED_OUT)
    with with_webhook(site) if away == "webhook" else nullcontext(), outages[away]:
        needed = seconds_to_start(team, "llama", {})
        print(f"START with {away} away: {needed:.1f} s; usually {usual:.1f} s")
        assert needed < usual + 5
        team.wait_for_codes("opted-out", code, node="n2")
    if away != "webhook":
        team.wait_for_codes("opted-out", "")


def test_a_pod_waits_for_a_missing_driver_and_the_status_says_so(site, labelled) -> None:
    team = labelled()

    def select(nodes):
        patch = {"spec": {"template": {"spec": {"nodeSelector": {"pool": nodes}}}}}
        site.cluster.kubectl("patch", "-n", "cw-snapshot", "ds/driver", "-p", json.dumps(patch))

    select("none")
    try:
        until(
            "the drivers are gone",
            lambda: "driver-" not in site.cluster.kubectl("get", "-n", "cw-snapshot", "pods"),
        )
        team.submit("job", team.template(script="echo runs >/data/runs"))
        until("the status warns", lambda: "which has no driver" in site.status(), 60)
    finally:
        select(None)
    assert team.written("runs")
    site.wait_until_whole()


def test_after_an_uninstall_every_pod_starts_and_ends(site, labelled) -> None:
    team = labelled()
    team.submit("job", team.template(script=IDLE), name="running")
    team.wait_for_adoption()
    site.cluster.kubectl("cordon", *NODES)
    pending = team.template()
    del pending["spec"]["containers"][0]["command"]
    pending["spec"]["containers"][0]["image"] = images.WITH_ENTRY_POINT
    team.submit("job", pending, name="pending")
    until("both are wrapped", lambda: list(map(is_wrapped, team.all_pods())) == [True, True])
    try:
        assert "[DaemonSet] driver" in site.helm("uninstall", "cw-snapshot", "--wait")
        site.cluster.kubectl("uncordon", *NODES)
        team.kubectl("wait", "--for=condition=Complete", "job/pending", "--timeout=60s")
        team.kubectl("delete", "pods", "--all", "--timeout=60s")
        assert not is_wrapped(until("a new pod runs", lambda: team.pods("Running"))[0])
    finally:
        site.install()
