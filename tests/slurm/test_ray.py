"""Real Ray goes through a preemption and a node's death with the results of an undisturbed run (P5)."""

# ruff: noqa: E501 (batch scripts)
from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from tests.support.build import JOBS
from tests.support.downloads import installed
from tests.support.engine import whole_lines
from tests.support.harmless_ray import make_harmless
from tests.support.lab.slurm_site import ENDED, slurm_site

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, pytest.mark.every_case]
PREAMBLE = """
export PYTHONPATH={packages} PATH=$PWD:$PATH RAY_USAGE_STATS_ENABLED=0 RAY_AUTH_MODE=disabled
export RAY_raylet_start_wait_time_s=120 RAY_agent_register_timeout_ms=240000 RAY_memory_monitor_refresh_ms=0
nodes=($(scontrol show hostnames))
head=$(getent hosts ${{nodes[0]}} | cut -d' ' -f1)
small="--num-cpus=1 --object-store-memory=100000000 --disable-usage-stats"
"""
THREE_STEPS = """
srun --overlap -N1 -n1 -w ${nodes[0]} ray start --head --node-ip-address=$head --port=6379 $small --block &
until (: </dev/tcp/$head/6379) 2>&-; do sleep 1; done
srun --overlap -N1 -n1 -w ${nodes[1]} ray start --address=$head:6379 $small --block &
until ray job list --address=http://127.0.0.1:8265 &>/dev/null; do sleep 2; done
srun --overlap -N1 -n1 -w ${nodes[0]} ray job submit --address=http://127.0.0.1:8265 -- python $PWD/ray_learner.py
"""
SYMMETRIC = "srun ray symmetric-run --address $head:6379 --min-nodes 2 $small -- python ray_learner.py"


@pytest.fixture
def site():
    # The job returns to n1 within 70 s, when a step manager would repeat the kill of its first attempt.
    with slurm_site(4, grace=240, step_manager=False) as made:
        yield made
        made.print_logs()


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("launch", [THREE_STEPS, SYMMETRIC], ids=["three-steps", "symmetric-run"])
def test_a_learner_and_its_rollout_actors_go_on_with_the_same_weights(site, launch):
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--ignore-installed"]
    prefix = installed("ray-2.61.0", [*pip, "ray[default]==2.61.0"])
    make_harmless(prefix)
    packages = next(prefix.glob("**/python3*/*-packages")).relative_to(prefix)
    shared = site.share(prefix)
    for name, words in {"python": "", "ray": "-m ray.scripts.scripts"}.items():
        (site.home / name).write_text(f'#!/bin/sh\nexec {site.python} {words} "$@"\n')
        (site.home / name).chmod(0o755)
    shutil.copy(JOBS / "ray_learner.py", site.home)
    site.write_policy(start_after="1h", wait=600)
    job = site.submit(PREAMBLE.format(packages=shared / packages) + launch, "-N2", "--mem=5G")

    def lines():
        path = site.home / "steps.log"
        return [line.split() for line in whole_lines(path.read_text())] if path.exists() else []

    def wait_for_steps(count):
        goal = len(lines()) + count
        site.wait("it trains", lambda: len(lines()) >= goal or site.slurm.state(job) in ENDED, 500)
        assert len(lines()) >= goal

    wait_for_steps(12)
    site.preempt("n1")
    site.wait("it is saved", lambda: site.slurm.state(job) != "RUNNING", 300)
    site.restart(job)
    wait_for_steps(12)
    site.end_preemption()
    site.take(f"{job}.0")
    wait_for_steps(2)
    site.lose(site.slurm.run("scontrol", "show", "hostnames", site.slurm.facts(job)["NodeList"]).split()[1])
    site.restart(job)
    wait_for_steps(15)
    (site.home / "end").touch()
    assert site.finish(job) == ("COMPLETED", "0:0")

    runs, steps, digests = zip(*lines(), strict=True)
    count = max(map(int, steps)) + 1
    alone = subprocess.check_output([sys.executable, JOBS / "ray_learner.py", str(count)], text=True).split()
    assert len(set(runs)) == 1
    assert set(map(int, steps)) == set(range(count))
    assert list(digests) == [alone[int(step)] for step in steps]
