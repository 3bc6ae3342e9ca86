"""Takes some shapes, and their twins with `--snapshot=off`, through one preemption onto other nodes."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tests.support.build import JOBS
from tests.support.engine import whole_lines
from tests.support.lab.slurm import start_now
from tests.support.lab.slurm_site import ENDED, OTHER_USER, USER, SlurmSite
from tests.support.slurm_shapes.shapes import Shape

OLD_NODES, NEW_NODES = "n[1-2]", "n[3-4]"
_OVER = (*ENDED, "PREEMPTED")


@dataclass(frozen=True)
class JobEnd:
    state: str
    has_model: bool
    starts: int
    """How often its training has begun from the top."""
    repeated_steps: int
    """Of those that it had finished before the notice. A job that catches SIGTERM runs on after its save."""
    nodes: str


@dataclass(frozen=True)
class ShapeOutcome:
    reason: str
    """What the status has said before the preemption; empty for `protected`."""
    ours: JobEnd
    twin: JobEnd

    @property
    def has_resumed(self) -> bool:
        end = self.ours
        is_elsewhere = end.nodes in ("n3", "n4", NEW_NODES)
        return is_elsewhere and (end.state, end.has_model, end.starts, end.repeated_steps) == (
            "COMPLETED",
            True,
            1,
            0,
        )


class ShapeJob:
    def __init__(self, site: SlurmSite, shape: Shape, variables: Mapping[str, str], *options: str) -> None:
        self.site = site
        self.folder = site.home / "".join([shape.name, *options[:1]]).replace("--snapshot=", "-")
        self.folder.mkdir()
        shutil.chown(self.folder, USER)
        shutil.copy(JOBS / "lockstep.py", self.folder)
        (self.folder / "job.sh").write_text(f"#!/bin/bash\n#SBATCH {shape.options}\n{shape.script}\n")
        places = (f"--chdir={self.folder}", f"--output={site.home}/{self.folder.name}.out")
        self.id = site.as_user(
            *("env", "CW_HARMLESS_FILES=steps", *map("=".join, variables.items())),
            *("sbatch", "--parsable", "--mem=1500M", f"--job-name={self.folder.name}", *places, *options),
            self.folder / "job.sh",
        ).strip()

    def lines(self) -> list[list[str]]:
        path = self.folder / "steps"
        return [line.split() for line in whole_lines(path.read_text())] if path.exists() else []

    def end(self, lines_at_notice: int) -> JobEnd:
        lines = self.lines()
        steps = [(rank, step) for rank, _, step in lines]
        facts = self.site.slurm.facts(self.id)
        return JobEnd(
            facts["JobState"],
            has_model=(self.folder / "model").exists(),
            starts=len({run for rank, run, _ in lines if rank == "0"}),
            repeated_steps=len(set(steps[:lines_at_notice]) & set(steps[lines_at_notice:])),
            nodes=facts["NodeList"],
        )


def preempt(
    site: SlurmSite, shapes: Sequence[Shape], variables: Mapping[str, str]
) -> dict[str, ShapeOutcome]:
    """Return the outcomes by the shapes' names. The site needs four nodes."""
    slurm = site.slurm
    slurm.run("scontrol", "update", "PartitionName=main", "OverSubscribe=FORCE:16")
    slurm.run("scontrol", "update", f"NodeName={NEW_NODES}", "State=DRAIN", "Reason=later")
    site.write_policy(start_after="1s", more="resume_or_fail: true")
    ours = [ShapeJob(site, shape, variables) for shape in shapes]
    twins = [ShapeJob(site, shape, variables, "--snapshot=off") for shape in shapes]
    jobs = ours + twins
    site.wait("all train", lambda: all(len(job.lines()) > 4 for job in jobs), 240)

    def reasons() -> list[str]:
        by_id = site.reasons()
        return [by_id.get(job.id, "not listed") for job in ours]

    with suppress(AssertionError):  # the caller judges them
        site.wait("all are judged", lambda: reasons() == [shape.reason for shape in shapes])
    said = reasons()

    def states() -> dict[str, str]:
        return dict(map(str.split, slurm.run("squeue", "-h", "--states=all", "-o", "%i %T").splitlines()))

    options = ("--partition=urgent", "--exclusive", "--mem=0", "--nodes=2", f"--nodelist={OLD_NODES}")
    at_notice = {job: len(job.lines()) for job in jobs}
    urgent = site.submit("sleep 900", *options, user=OTHER_USER)
    site.wait("the urgent job runs", lambda: slurm.state(urgent) == "RUNNING", 400)
    # Before they have nodes: a job whose delay has passed would start between two of these commands.
    waiting = {job: len(job.lines()) for job in jobs if states()[job.id] == "PENDING"}
    for job in waiting:
        start_now(slurm, job.id)
    slurm.run("scontrol", "update", f"NodeName={NEW_NODES}", "State=RESUME")

    def all_go_on() -> bool:
        now = states()
        return all(len(job.lines()) > before + 4 or now[job.id] in _OVER for job, before in waiting.items())

    site.wait("all go on", all_go_on, 400)
    for job in jobs:
        (job.folder / "end").touch()
    site.wait("all end", lambda: {states()[job.id] for job in jobs} <= {*_OVER, "PENDING"})
    # Slurm 24.11 requeues a job that has outlasted its grace time once more when it has finished.
    for job in jobs:
        if states()[job.id] == "PENDING":
            start_now(slurm, job.id)
    site.wait("the requeued ones end", lambda: {states()[job.id] for job in jobs} <= set(_OVER), 240)
    return {
        shape.name: ShapeOutcome(reason, job.end(at_notice[job]), twin.end(at_notice[twin]))
        for shape, reason, job, twin in zip(shapes, said, ours, twins, strict=True)
    }
