"""Runs unchanged jobs on a real Slurm, and keeps their records and snapshots: slurm_run.py GOLDEN_FOLDER"""

from __future__ import annotations

import base64
import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.files.temporary.locations import environment_of
from tests.release.schedulers import files
from tests.support.lab.slurm_site import ADMIN, SlurmSite, slurm_site

_ETCDCTL = """
cd /etc/cw-snapshot
export ETCDCTL_ENDPOINTS=$(sed -n 's/^ETCD_ADVERTISE_CLIENT_URLS=//p' etcd/*/etcd.env)
export ETCDCTL_CACERT=ca.pem ETCDCTL_CERT=etcd-root.pem ETCDCTL_KEY=etcd-root.key
"""
_STEPS = """
export SLURM_SUBMIT_HOST=golden
srun sh -c 'until [ -e prepared ]; do sleep 0.2; done'
srun ./count
"""
"""Step 0 finishes, and step 1 is saved."""
_SCRIPT = "exec env -i ./count"
"""The batch script itself is saved."""
_WATCHED = ("slurm/", "outcomes/", "unchanged/")
"""The keys that only unchanged jobs need. The part `store` has the others."""


def _documents(entries: list[Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for entry in entries:
        if "value" in entry and "lease" not in entry:  # a hold ends with its process
            key = base64.b64decode(entry["key"]).decode().removeprefix(f"{prefix}/")
            yield key, json.loads(base64.b64decode(entry["value"]))["document"]


def _prefix(site: SlurmSite) -> str:
    cluster = json.loads(site.site.path(ADMIN, "/etc/cw-snapshot/cluster.json").read_text())
    return cluster["store"]["etcd"]["prefix"].rstrip("/")


def stored(site: SlurmSite) -> dict[str, Any]:
    listed = json.loads(site.type(f"{_ETCDCTL} etcdctl get --prefix {_prefix(site)}/ -w json"))
    return dict(_documents(listed["kvs"], _prefix(site)))


def history(site: SlurmSite) -> Iterator[tuple[str, Any]]:
    """Yield every document that `_WATCHED` have had. etcd keeps the last 1,000 revisions."""
    watch = f"timeout 5 etcdctl watch --prefix {_prefix(site)}/ --rev 1 -w json || true"
    for line in site.type(_ETCDCTL + watch).splitlines():
        documents = _documents([event["kv"] for event in json.loads(line)["Events"]], _prefix(site))
        yield from ((key, document) for key, document in documents if key.startswith(_WATCHED))


def wrappers(site: SlurmSite, job: str) -> dict[str, Any]:
    """Return what an agent reads of the first task of each step that runs, by the step's number."""
    tasks = {}
    for descriptor in Path("/proc").glob("[0-9]*/fd/*"):
        with suppress(OSError):  # the process has ended
            if not os.readlink(descriptor).startswith("/memfd:cw-task"):
                continue
            variables = environment_of(int(descriptor.parts[2]))
            # A node's self-check has such a file too, and is no job.
            if (variables.get("PWD"), variables.get("SLURM_JOB_ID")) != (str(site.home), job):
                continue
            if variables["SLURM_PROCID"] == "0":
                # This machine's name is in a variable that the digest of a step leaves out.
                variables["SLURM_SUBMIT_HOST"] = "golden"
                task = {"memfd": descriptor.read_text(), "variables": variables}
                tasks[variables.get("SLURM_STEP_ID", "batch")] = task
    return tasks


def record(site: SlurmSite, folder: Path) -> None:
    def wait_for(what: str, job: str, condition: Any) -> None:
        site.wait(what, lambda: condition(stored(site).get(f"slurm/jobs/{job}.json", {})))

    def wait_resumed(job: str, step: str, attempt: int) -> None:
        def is_resumed(record: Any) -> bool:
            return record["attempt"] == attempt and record["starts"].get(step, {}).get("outcome") == "resumed"

        wait_for(f"{job}.{step} is resumed", job, is_resumed)

    shutil.copy(files.PROGRAM, site.home)
    shutil.copy(site.site.path("n1", "/var/lib/cw-snapshot/slurm-rules"), folder)
    steps = site.submit(_STEPS, "-N2", "-n2")
    script = site.submit(_SCRIPT, "--nodelist=n1")
    opted_out = site.submit("srun sleep 600", "--snapshot=off", "--nodelist=n3")
    site.wait_adopted(f"{steps}.0")
    tasks = {steps: wrappers(site, steps)}
    (site.home / "prepared").touch()
    site.wait_adopted(f"{steps}.1")
    site.wait_adopted(f"{script}.batch")
    tasks = {steps: tasks[steps] | wrappers(site, steps), script: wrappers(site, script)}
    site.wait("the reason is known", lambda: site.reasons().get(opted_out) == "opted-out")

    urgent = site.preempt("n1")
    for job in (steps, script):
        site.wait(f"job {job} is requeued", lambda job=job: site.slurm.state(job) == "PENDING")
        wait_for(f"job {job} is saved", job, lambda record: record["save"] == "saved" and record["is_over"])
    files.write(folder, "saved", {"tasks": tasks, "store": stored(site)})
    files.keep_repository(site.folder / "repo", folder)

    site.slurm.run("scancel", urgent, opted_out)
    site.restart(steps, script)
    wait_resumed(steps, "1", attempt=1)
    wait_resumed(script, "batch", attempt=1)

    # Its owner requeues one job, which then starts from the top. The other loses its second node.
    site.as_user("scontrol", "requeue", script)
    site.restart(script)
    wait_for("it runs anew", script, lambda record: record["steps"][-1]["attempt"] == 2)
    site.slurm.run("scancel", script)
    site.wait("its record has ended", lambda: any(key.startswith("slurm/ended/") for key in stored(site)))
    site.lose(site.slurm.run("scontrol", "show", "hostnames", site.slurm.facts(steps)["NodeList"]).split()[1])
    site.restart(steps)
    wait_resumed(steps, "1", attempt=2)
    files.write(folder, "states", list(files.distinct(history(site))))


if __name__ == "__main__":
    # The plain site, since the nodes of the others have their own /tmp, and would not see the release.
    with slurm_site(3, release=None) as running:
        try:
            record(running, Path(sys.argv[1]))
        finally:
            running.print_logs()
