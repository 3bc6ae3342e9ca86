"""A job resumes within its limits on each release of Slurm.

A process can have only one site, so these tests can't be in a file that uses the shared one.
"""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support.lab.site import PROJECT
from tests.support.lab.slurm_site import slurm_site
from tests.support.slurm import GPU
from tests.support.slurm_releases import SlurmRelease

pytestmark = [pytest.mark.root, pytest.mark.lab]
LIMITED = f"""
echo kept >/tmp/own
python3 count.py train 9</tmp/own
echo file: $(cat /tmp/own)
head -c0 {GPU} 2>/dev/null; echo gpu: $?
for size in 100 400; do python3 -c "b'x' * ($size << 20)"; echo $size MB: $?; done
"""


def assert_limited(site, job):
    results = dict(re.findall(r"(?m)^(file|gpu|\d+ MB): (.*)", site.output(job)))
    # Slurm 22.05 deletes a private /tmp at the notice, before any save.
    if "22.05" not in site.slurm.run("sinfo", "--version"):
        assert results["file"] == "kept"
    results.pop("file", None)
    assert results == {"gpu": "1", "100 MB": "0", "400 MB": "137"}


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("release", SlurmRelease, ids=lambda release: release.name.lower())
def test_a_job_resumes_within_its_limits(release):
    if release is SlurmRelease.NEWEST:
        subprocess.run([PROJECT / "scripts/setup-slurm", "--newest"], check=True)
    with slurm_site(2, release=release) as site:
        try:
            (site.home / "task.sh").write_text(LIMITED)
            job = site.submit("srun bash task.sh || true", "--mem=250M")
            site.wait_adopted(f"{job}.0")
            site.preempt("n1")
            site.restart(job)
            site.wait_counting(job, "train0")
            assert site.slurm.facts(job)["NodeList"] == "n2"
            (site.home / "train.end").touch()
            site.wait("it has ended", lambda: site.slurm.state(job) not in ("RUNNING", "COMPLETING"))
            (numbers,) = site.runs(job, "train0")
            assert numbers == list(range(len(numbers)))
            assert_limited(site, job)
            if release is SlurmRelease.NEWEST:
                assert_accounted(site, job)
        finally:
            site.print_logs()


def assert_accounted(site, job):
    """slurmdbd has both attempts, and has measured the resumed step."""

    def rows():
        columns = "--format=JobID,State,NodeList,MaxRSS"
        printed = site.slurm.run("sacct", "-nP", "--duplicates", "--noconvert", columns, "-j", job)
        print(printed)
        return "RUNNING" not in printed and [line.split("|") for line in printed.splitlines()]

    accounted = site.wait("the end is accounted", rows)
    attempts = [(state, node) for name, state, node, _ in accounted if name == job]
    assert attempts == [("PREEMPTED", "n1"), ("COMPLETED", "n2")]
    (memory,) = (memory for name, _, node, memory in accounted if (name, node) == (f"{job}.0", "n2"))
    assert int(memory.rstrip("K")) > 0
