"""What `test_cluster_import_cmd.py` shares with other tests."""

from __future__ import annotations

import shutil

from cw_snapshot.coordinator.records.jobs.cluster import (
    ClusterJobStore,
)


def steps(done):
    return {(step["kind"], step["name"]): step["action"] for step in done.json["steps"]}


def copy_state(release, state):
    shutil.copytree(release.folder / "state", state, dirs_exist_ok=True)
    state.chmod(0o700)
    local = ClusterJobStore(state)
    return {job: local.find(job) for job in local.names()}
