"""Decide which of preflight's refusals `--force` overrides."""

from __future__ import annotations

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.findings import Finding, merge_similar, refusals

_NEVER_FORCED = {
    "own-tree",
    "not-a-job",
    "container",
    "namespace-init",
    "no-such-address",
    "nccl-feature",
    "frozen-cgroup",
    "node-repository",
    "same-step-replay",
    "gpu-shared-memory",
    "scheduler-client",
}
"""Finding codes that `--force` does not override. Such a take would stop this command itself or the machine,
run a container's programs as root, make a snapshot that can't be stored or restored, wait for tasks that
can't run, or lose the job to the GPU driver.
"""


class MigrationRefusedError(CwError):
    """The job can't be migrated; it keeps running where it is.

    Fix: see each finding. A job that can't be migrated live may still be stopped with `take --stop`,
    and restored.
    """

    code = "move-refused"
    exit_code = ExitCode.REFUSED

    def __init__(self, findings: list[Finding]) -> None:
        super().__init__(evidence=[str(finding) for finding in merge_similar(findings)])


class StateWouldBeLostError(CwError):
    """The migration was aborted, because the job would have lost a part of its state. It keeps running where
    it is.

    Fix: see each finding. If the job can do without what they name, add --force.
    """

    code = "state-would-be-lost"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class ContainerMigrationError(CwError):
    """Job {job} runs in a container, and can't be migrated live. Either cw-standby did not start the job, or
    the record that this command has read belongs to an earlier job of that id.

    Fix: run `cw-snapshot take {job} --stop`, and then start the job's containers on the other nodes, with
    cw-standby.
    """

    code = "container-stays"
    exit_code = ExitCode.REFUSED


def remaining_refusals(findings: list[Finding], *, force: bool) -> list[Finding]:
    """Return the refusals among `findings`, without those that `force` overrides."""
    return [finding for finding in refusals(findings) if not force or finding.code in _NEVER_FORCED]
