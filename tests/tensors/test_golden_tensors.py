"""Checkpoints and weights that an earlier release wrote stay readable.

See tests/unit/storage/golden/README.md.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from cw_snapshot.tensors.folder import FolderCopy
from cw_snapshot.tensors.replica import Replica
from cw_snapshot.tensors.series import Series

GOLDEN = Path(__file__).parents[1] / "unit/storage/golden"
EXPECTED = json.loads((GOLDEN / "tensors.json").read_text())


def digests(arrays):
    return {tensor.name: blake3(data.tobytes()).hexdigest() for tensor, data in arrays.items()}


@pytest.mark.parametrize("name", ["tensors", "tensors-encrypted"])
def test_every_tensor_is_there(name, tmp_path):
    keys = [KeyFile(bytes(range(32)), "golden/README.md")] if "encrypted" in name else []
    repository = Repository.open(str(shutil.copytree(GOLDEN / name, tmp_path / name)), keys)
    assert not verify_repository(repository, threads=1, share=1).problems
    checkpoints, weights = (Series(repository, series, None) for series in EXPECTED)
    entry = checkpoints.open(checkpoints.find("step-100"))
    arrays = {tensor: np.empty(tensor.nbytes, np.uint8) for tensor in entry.tensors.values()}
    entry.read(arrays)
    assert digests(arrays) == EXPECTED[checkpoints.name]["step-100"]
    follower = Replica(weights, FolderCopy(tmp_path / "served", weights.name))
    for version, expected in EXPECTED[weights.name].items():
        for replica in (follower, Replica(weights)):
            staged = replica.stage(version)
            assert (digests(staged.arrays), staged.aliases) == (expected, {"tied": "rows"})
    assert (tmp_path / "served/config.json").read_text() == "{}"
