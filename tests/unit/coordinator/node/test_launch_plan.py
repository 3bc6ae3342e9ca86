"""The launch plan, and that cw-task applies it under the Slurm plugin as a node does elsewhere."""

from __future__ import annotations

import os
import subprocess

import pytest

from cw_snapshot.coordinator.node.launch_plan import LaunchOptions, apply_plan, plan_launch, shared_variables
from cw_snapshot.snapshot.gpu.offer import OFFER, OFFERED_JOB, ONE_NODE
from cw_snapshot.snapshot.kernel import rseq
from cw_snapshot.snapshot.native import native_dir


def test_a_plain_job_gets_nothing(monkeypatch):
    monkeypatch.setattr(rseq, "kernel_too_old", lambda: False)
    given = {"LD_PRELOAD": "libjemalloc.so"}
    assert apply_plan(plan_launch(LaunchOptions("job", 0, gpu=False), given), {}) == given


def test_the_choice_of_a_jobs_owner_stays():
    given = {"CWSNAP_HIDE_GAP": "jvm", "NCCL_RUNTIME_CONNECT": "1"}
    plan = plan_launch(LaunchOptions("job", 0, gpu=True, has_jax_peers=True), given)
    assert plan.items() >= given.items()
    assert plan_launch(LaunchOptions("job", 0, gpu=False, has_jax_peers=True), {}) == {
        "CWSNAP_HIDE_GAP": "jaxlib"
    }


@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("is_old_kernel", [False, True])
@pytest.mark.parametrize(
    "given",
    [
        {},
        {"CWSNAP_HIDE_GAP": "jvm", "LD_PRELOAD": "libm.so.6"},
        {"NCCL_IB_DISABLE": "0", "GLIBC_TUNABLES": "glibc.malloc.check=0"},
    ],
    ids=["nothing", "preloads", "choices"],
)
def test_a_slurm_task_starts_as_any_other_tree(given, gpu, is_old_kernel, monkeypatch):
    if is_old_kernel:
        monkeypatch.setattr(rseq, "kernel_too_old", lambda: True)
    published = " ".join(map("=".join, shared_variables(gpu=gpu).items()))
    of_slurm = {
        "SLURM_JOB_ID": "7",
        "SLURM_STEP_ID": "2",
        "SLURMD_NODENAME": "3",
        "SLURM_CW_SNAPSHOT": f"7 default 1 {published}",
    }
    # With this personality, uname(2) says Linux 2.6.
    launcher = ["setarch", os.uname().machine, "--uname-2.6"] if is_old_kernel else []
    printed = subprocess.run(
        [*launcher, native_dir() / "cw-task"],
        env={**given, **of_slurm, "SLURM_CW_SNAPSHOT_TASK": "0 3 4 /usr/bin/env"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    plan = plan_launch(LaunchOptions("cw-slurm-7-0", 3, gpu, is_unchanged=True), given | of_slurm)
    started_with = dict(line.split("=", 1) for line in printed.splitlines())
    # Those for Apptainer are set on a machine that has had an agent. `src` begins their later lines.
    for name in ("CWSNAP_ADDED", "APPTAINERENV_SLURM_CW_SNAPSHOT_OUTER", "APPTAINER_MOUNT", "src"):
        started_with.pop(name, None)
    assert started_with == apply_plan(plan, {}) | ({OFFERED_JOB: "7"} if gpu else {})


def test_a_fleets_job_gets_no_variable_of_nccl_or_torch():
    plan = plan_launch(LaunchOptions("job", 1, gpu=True, is_unchanged=True), {})
    assert not [name for name in plan if name.startswith(("NCCL_", "TORCH_", "VLLM_"))]
    assert "NCCL_HOSTID=job-1" in plan[OFFER].split(",")


def task_variables(published, **inherited):
    of_slurm = {"SLURM_JOB_ID": "7", "SLURM_CW_SNAPSHOT": f"7 default 1 {published}"}
    variables = {**inherited, **of_slurm, "SLURM_CW_SNAPSHOT_TASK": "0 3 4 /usr/bin/env"}
    printed = subprocess.check_output([native_dir() / "cw-task"], env=variables, text=True)
    return dict(line.split("=", 1) for line in printed.splitlines())


def test_a_step_replaces_what_its_script_was_given_but_not_what_the_script_has_set():
    published = f"{OFFER}=NCCL_RAS_ENABLE=0 ONE=0 TWO=0"
    inherited = task_variables(published, SLURM_STEP_ID="0") | {"TWO": "1", "SLURM_STEP_ID": "1"}
    step = task_variables(published, **inherited, SLURM_JOB_NUM_NODES="2", SLURM_STEP_NUM_NODES="1")
    assert [step[name] for name in (OFFERED_JOB, "CWSNAP_NCCL_PARTIAL", "ONE", "TWO")] == [
        "7",
        "1",
        "0",
        "1",
    ]


@pytest.mark.parametrize(("nodes", "has_one_node"), [("1", True), ("2", False), ("12", False), ("", False)])
def test_only_the_jobs_own_count_of_nodes_shows_that_it_has_one(nodes, has_one_node):
    task = task_variables(f"{OFFER}=A=0", SLURM_JOB_NUM_NODES=nodes, SLURM_STEP_NUM_NODES="1")
    options = LaunchOptions("job", 0, gpu=True, is_unchanged=True, has_one_node=has_one_node)
    assert (ONE_NODE in task) == (ONE_NODE in plan_launch(options, {})) == has_one_node


def test_what_a_rank_starts_gets_the_value_back_that_we_have_replaced():
    ours = {"NCCL_NET": "Socket", "CWSNAP_ADDED": "NCCL_NET=Socket"}
    task = task_variables("", **ours, CWSNAP_REPLACED_NCCL_NET="AWS Libfabric")
    assert [value for name, value in task.items() if "NCCL_NET" in name] == ["AWS Libfabric"]


def test_the_steps_of_an_attempt_agree_on_which_tasks_share_a_host():
    def offer(**variables):
        return task_variables(f"{OFFER}=A=0", **{"SLURMD_NODENAME": "n1", "SLURM_NODEID": "0", **variables})[
            OFFER
        ]

    assert offer() == offer(SLURM_NODEID="1", SLURM_STEP_ID="1")
    assert offer() not in (offer(SLURMD_NODENAME="n2"), offer(SLURM_RESTART_COUNT="1"))


def test_a_step_does_not_inherit_the_host_that_an_old_script_was_given():
    task = task_variables("NCCL_RAS_ENABLE=0", NCCL_HOSTID="cw-slurm-6-0")
    assert (task["NCCL_RAS_ENABLE"], task.get("NCCL_HOSTID")) == ("0", None)


@pytest.mark.parametrize(("nodes", "keeps"), [("4", True), ("2", False)])
def test_tasks_that_share_a_node_are_not_prepared_for_keeping(nodes, keeps):
    task = task_variables(f"{OFFER}=NCCL_RAS_ENABLE=0 CWSNAP_NCCL_KEEP=1", SLURM_STEP_NUM_NODES=nodes)
    assert ("CWSNAP_NCCL_KEEP" in task) == keeps


@pytest.mark.root
@pytest.mark.parametrize(("devices", "is_offered"), [("kfd", False), ("kfd nvidiactl", True)])
def test_a_task_on_a_node_with_only_amds_gpus_gets_nothing(devices, is_offered):
    script = f"mount -t tmpfs none /dev && cd /dev && touch {devices} && exec {native_dir() / 'cw-task'}"
    variables = {
        "PATH": os.environ["PATH"],
        "SLURM_CW_SNAPSHOT": f"7 default 1 {OFFER}=NCCL_RAS_ENABLE=0",
        "SLURM_CW_SNAPSHOT_TASK": "0 3 4 /usr/bin/env",
    }
    printed = subprocess.check_output(["unshare", "--mount", "sh", "-c", script], env=variables, text=True)
    assert ("libcwnccl" in printed, f"\n{OFFER}=" in printed) == (is_offered, is_offered)
