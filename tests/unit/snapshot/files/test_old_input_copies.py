"""A take stores again the private copy of an input that an earlier restore has given the job."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from cw_snapshot.snapshot.files.libraries.take import TakenLibraries
from cw_snapshot.snapshot.files.records import FileRecord, with_stat
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot


@pytest.mark.skipif(os.geteuid() != 0, reason="such copies are root's")
@pytest.mark.parametrize("sees_nodes_files", [True, False])
def test_that_holds_for_a_slurm_task_but_not_by_a_containers_paths(tmp_path, sees_nodes_files):
    script = tmp_path / "1/old-libraries/0/slurm_script"
    script.parent.mkdir(parents=True)
    script.write_text("echo done")
    for folder in script.parents[1:3]:
        folder.chmod(0o700)
    record = with_stat(FileRecord(1, str(script), os.O_RDONLY, 0, 0, 0), script.stat())
    access = Mock(root=Mock(spec=ContainerRoot, is_nodes=sees_nodes_files))

    libraries = TakenLibraries()
    try:
        assert len(libraries.open_inputs([record], access)) == sees_nodes_files
    finally:
        libraries.close()
