"""`scripts/demo --slurm`: an unchanged batch job is preempted, and goes on at its next step on another node.

It runs on the site of tests/slurm: a Slurm of its own with our plugin, on two nodes that are namespaces of
this machine. Exits with 0 if the job's steps and losses equal those of an undisturbed run, and else with 1.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import sys
from contextlib import ExitStack
from itertools import zip_longest
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from cw_snapshot.errors import CwError
from tests.support.lab.slurm_site import ENDED, OTHER_USER, USER, SlurmSite, slurm_site

JOB_FILES = Path(__file__).parents[1] / "examples/slurm"
_INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_SHOWN_STEPS = 3


class DemoError(Exception):
    """The job has not done what the demo is to show."""


class Step(NamedTuple):
    """A line of the training's output. The loss has all its digits, so equal texts are equal bits."""

    node: str
    number: int
    loss: str

    def __str__(self) -> str:
        return f"{self.node}: step {self.number} loss {self.loss}"


def steps_in(output: str) -> list[Step]:
    lines = re.findall(r"(?m)^(\S+): step (\d+) loss (\S+)\n", output)
    return [Step(node, int(number), loss) for node, number, loss in lines]


def verdict(steps: list[Step], undisturbed: list[Step]) -> str:
    """Say where the job has changed its node.

    :raises DemoError: it has not, or a step is missing, repeated or different.
    """
    for ours, theirs in zip_longest(steps, undisturbed):
        if ours is None or theirs is None or (ours.number, ours.loss) != (theirs.number, theirs.loss):
            raise DemoError(f"the job has printed `{ours}` where the undisturbed run has `{theirs}`")
    moved = next((step for step in steps if step.node != steps[0].node), None)
    if moved is None:
        raise DemoError("all steps have run on one node")
    return (
        f"steps 0 to {moved.number - 1} ran on {steps[0].node}, and {moved.number} to {steps[-1].number} on "
        f"{moved.node}: no step lost or repeated\n"
        f"all {len(steps)} losses equal those of the undisturbed run, bit for bit"
    )


def say(heading: str) -> None:
    print(f"\n== {heading}")


def show(site: SlurmSite, user: str, line: str) -> str:
    """Run a user's command, and print it with its output, which is also returned."""
    print(f"{user}{'#' if user == 'root' else '$'} {line}")
    output = site.as_user(*shlex.split(line), user=user)
    print(output, end="")
    return output


def wait_for_steps(site: SlurmSite, job: str, more: int) -> list[Step]:
    """Wait until the job has made so many more steps, and return those."""
    before = len(steps_in(site.output(job)))

    def has_made_them() -> bool:
        if site.slurm.state(int(job)) in ENDED:
            raise DemoError(f"job {job} has ended early")
        return len(steps_in(site.output(job))) >= before + more

    site.wait(f"job {job} trains", has_made_them)
    return steps_in(site.output(job))[before : before + more]


def demonstrate(site: SlurmSite) -> None:
    for name in ("train.sbatch", "train.py"):
        shutil.copyfile(JOB_FILES / name, site.home / name)
    (site.home / "slow").touch()
    queue = "squeue --format='%.8i %.8j %.10P %.8u %.10T %N'"

    say("An ordinary user submits a script that knows nothing of cw-snapshot, and writes no checkpoint")
    print("(train.py fits a small model in plain Python; scripts/demo without --slurm trains with PyTorch)")
    script = show(site, USER, "cat train.sbatch")
    job = show(site, USER, "sbatch train.sbatch").split()[-1]
    first_steps = wait_for_steps(site, job, _SHOWN_STEPS)
    print(*first_steps, sep="\n")

    say("Another user's urgent job takes the node. Slurm preempts the training, and the plugin saves it")
    urgent = f"--partition=urgent --exclusive --nodelist={first_steps[0].node}"
    show(site, OTHER_USER, f"sbatch {urgent} --wrap='sleep 900'")
    site.wait(f"job {job} is requeued", lambda: site.slurm.state(int(job)) in ("PENDING", *ENDED))
    print(*steps_in(site.output(job))[-_SHOWN_STEPS:], sep="\n")
    show(site, USER, queue)
    print("root# cw-snapshot list")
    print(site.type("cw-snapshot list"), end="")

    say("Slurm starts the script again on the other node. We skip the two minutes that it would wait")
    show(site, "root", f"scontrol update JobId={job} StartTime=now+2")
    print(*wait_for_steps(site, job, _SHOWN_STEPS), sep="\n")
    show(site, USER, queue)

    say("The job runs to its end, and is compared with a run without Slurm and cw-snapshot")
    (site.home / "slow").unlink()
    state, status = site.finish(job)
    if state != "COMPLETED":
        raise DemoError(f"job {job} has ended as {state}, with the status {status}")
    undisturbed = site.as_user(*shlex.split(script.rpartition("srun")[2]))
    print(verdict(steps_in(site.output(job)), steps_in(undisturbed)))


def ignore_interrupts() -> None:
    """Let the clean-up finish, whatever is pressed."""
    for number in _INTERRUPTS:
        signal.signal(number, signal.SIG_IGN)


def interrupt(number: int, _: FrameType | None) -> None:
    ignore_interrupts()
    sys.exit(128 + number)


def main() -> int:
    os.umask(0o022)  # ordinary users read the site's files
    for number in _INTERRUPTS:
        signal.signal(number, interrupt)
    say("Starting a Slurm with two nodes and our plugin, an agent on each node, etcd and a policy runner")
    try:
        # The plain site, since the demo also runs on cgroup v2, where only that one is tested.
        with slurm_site(2, release=None) as site, ExitStack() as at_end:
            at_end.callback(ignore_interrupts)
            try:
                demonstrate(site)
            except (AssertionError, DemoError):
                site.print_logs()  # they are deleted with the site
                raise
    except (AssertionError, CwError, DemoError) as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    print("identical")
    return 0


if __name__ == "__main__":
    sys.exit(main())
