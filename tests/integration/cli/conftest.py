from tests.support.cli.fixtures import ended_job, repository, run, snapshot, state

__all__ = ["ended_job", "repository", "run", "snapshot", "state"]
