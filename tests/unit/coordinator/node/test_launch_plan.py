"""The launch plan, and that cw-task applies it under the Slurm plugin as a node does elsewhere."""

from __future__ import annotations

import os
import subprocess

import pytest

from cw_snapshot.coordinator.node.launch_plan import LaunchOptions, apply_plan, plan_launch, shared_variables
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
    of_slurm = {"SLURM_JOB_ID": "7", "SLURM_NODEID": "3", "SLURM_CW_SNAPSHOT": f"7 default 1 {published}"}
    # With this personality, uname(2) says Linux 2.6.
    launcher = ["setarch", os.uname().machine, "--uname-2.6"] if is_old_kernel else []
    printed = subprocess.run(
        [*launcher, native_dir() / "cw-task"],
        env={**given, **of_slurm, "SLURM_CW_SNAPSHOT_TASK": "0 3 4 /usr/bin/env"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    plan = plan_launch(LaunchOptions("cw-slurm-7", 3, gpu), given | of_slurm)
    assert dict(line.split("=", 1) for line in printed.splitlines()) == apply_plan(plan, {})
