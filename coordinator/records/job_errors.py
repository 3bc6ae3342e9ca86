"""Why nothing can be done to a job in its present state."""

from __future__ import annotations

from cw_snapshot.errors import CwError, ExitCode


class JobRunsError(CwError):
    """Job {job} is already running as incarnation {incarnation} below pid {pid}.

    Fix: `cw-snapshot stop {job}` first. `cw-snapshot run --job-id OTHER` starts a new job beside it.
    """

    exit_code = ExitCode.REFUSED


class JobOutOfSightError(CwError):
    """Job {job} runs, in another container or on another machine: its processes can't be seen from here.

    Fix: run this command there. It will work here once that container has ended.
    """

    exit_code = ExitCode.REFUSED


class PartOfJobError(CwError):
    """This command is part of job {job}, and would stop or end itself.

    Fix: run it outside the job, where you ran `cw-snapshot run`. A policy takes jobs on schedule:
    docs/policy.md.
    """

    exit_code = ExitCode.REFUSED


class JobNotRunningError(CwError):
    """Job {job} does not run: {state}.

    Fix: `cw-snapshot logs {job}` may show why. `cw-snapshot restore latest:{job}` restores it if it has a
    snapshot.
    """

    exit_code = ExitCode.NOT_FOUND
