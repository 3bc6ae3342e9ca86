"""A step resumes only if the second run of its script has left its files and variables as they were (P17)."""

from __future__ import annotations

import re
import time
from contextlib import suppress

import pytest

pytestmark = [pytest.mark.root, pytest.mark.lab]
TRAIN = "python3 count.py train"
SCRIPTS = {
    "logs": f"echo 1 >notes; hostname >hosts; srun {TRAIN} 2>&1 | tee -a all.txt",
    "task logs": f"srun --label --output=out-%j-%N.txt {TRAIN}",
    "variable": f"RUN=$(mktemp -u) srun {TRAIN}",
    "trap": f"[ -e total ] || echo 1 >total; trap 'echo 2 >total' EXIT; srun {TRAIN}",
    "emptied": f"echo header >rows.txt; srun {TRAIN} >>rows.txt 2>&1",
    "results": f"srun --label --output=results-%t.csv {TRAIN}",
}
WHY_ANEW = {"variable": "another value in $RUN", "trap": "/total", "emptied": "has emptied"}


def test_only_harmless_differences_let_a_step_resume(site):
    homes = {}
    jobs = {}
    for number, (name, script) in enumerate(SCRIPTS.items()):
        site.new_home()
        homes[name] = site.home
        (site.home / "settings.yaml").write_text("old")
        jobs[name] = site.submit(script, "--output=job_%j.txt", f"--nodelist=n{number % 3 + 1}")

    def text(name):
        return "".join(path.read_text() for path in homes[name].glob("*.txt"))

    def counted(name):
        return re.findall(r"train0 (\w+) (\d+)\n", text(name))

    with suppress(AssertionError):
        site.wait("it is judged", lambda: site.reasons().get(jobs["results"]) == "output", 60)
    assert site.reasons()[jobs["results"]] == "output"
    site.slurm.run("scancel", jobs.pop("results"))
    for job in jobs.values():
        site.take(f"{job}.0", "--stop")
    for job in jobs.values():
        site.wait("it is requeued", lambda job=job: site.slurm.state(job) == "PENDING")
    time.sleep(2)  # Slurm records in whole seconds when the wait has begun
    before = {name: set(counted(name)) for name in jobs}
    for number, (name, job) in enumerate(jobs.items()):
        (homes[name] / "settings.yaml").write_text("edited in the queue")
        site.slurm.run("scontrol", "update", f"JobId={job}", f"ReqNodeList=n{(number + 1) % 3 + 1}")
    site.restart(*jobs.values())

    def all_count():
        return all(set(counted(name)) - before[name] for name in jobs)

    with suppress(AssertionError):
        site.wait("all count again", all_count, 90)
    lines = {name: "".join(re.findall("cw-snapshot: .*", text(name))) for name in jobs}
    print(lines)
    for name in jobs:
        assert WHY_ANEW.get(name, "") in lines[name]
        assert bool(lines[name]) == (name in WHY_ANEW)
        assert len({run for run, _ in counted(name)}) == (2 if name in ("variable", "trap") else 1)
    assert all_count()
