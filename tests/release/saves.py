"""Records two nodes' caches with a save that is not uploaded yet, as an upgrade may find them.

golden/COMMIT/saves has the cache of each node, and the `repository` with the job's earlier snapshot.
"""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from cw_snapshot.storage.catalog.repository import Repository
from tests.release.installation import Command, output_of
from tests.release.schedulers import files
from tests.root.golden.make import JOB, PLACE, put_program
from tests.support.engine import Engine, eventually

NODES = ("n1", "n2")
REPOSITORY = PLACE / "repository"
"""Where the repository was. The caches name it."""
_UPLOADER = "coordinator/node/saves/uploader.py"
_SAVE = f"""
import os
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.operations import cluster_executor, executor, requests, take
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
settings = load_settings(os.environ, {{}})
request = requests.TakeRequest({JOB!r}, stop=True, save_target=requests.SaveTarget.OWN_CACHES)
agents = cluster_executor.ClusterExecutor(JobRecords(settings.state_dir), settings, {NODES!r})
take.take(request, agents, open_repository(settings), executor.NoProgress())
"""
"""Only a scheduler's notice asks for such a take, and no command does."""


def record(python: Path, source: Path, folder: Path) -> None:
    """Run the release that this interpreter has from `source`."""
    with ExitStack() as stack:
        put_program()
        stack.callback(shutil.rmtree, PLACE)
        engine = Engine(PLACE)
        stack.callback(engine.clean_up)
        assert engine.repository == REPOSITORY
        cache_size = {"CW_SNAPSHOT_CACHE_SIZE": "1G"}
        engine.environment |= cache_size
        stack.enter_context(mock.patch.dict(os.environ, cache_size))
        cw = Command(python, engine)
        cw.new_repository()
        lab = stack.enter_context(cw.lab())
        cw("run", "--job-id", JOB, "--nodes", ",".join(NODES), "--", "env", "-i", PLACE / JOB)
        cw("take", JOB, "--max-pause", "60s")

        # Without its program, no agent can begin the upload.
        hidden = (source / _UPLOADER).rename(source / "hidden")
        try:
            output_of(python, "-I", "-c", _SAVE, env=engine.environment | {"CW_SNAPSHOT_MAX_PAUSE": "60s"})
            shutil.copytree(REPOSITORY, folder / "repository")
            for node in NODES:
                shutil.copytree(lab.folder / "nodes" / node / "cache", folder / node)
        finally:
            hidden.rename(source / _UPLOADER)
        repository = Repository.open(REPOSITORY)
        eventually("the release uploads it", lambda: len(repository.list_snapshots()) == 2, 120)
        files.assert_snapshots_anonymous(repository)
