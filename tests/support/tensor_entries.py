"""Checkpoints and versions of weights for tests of the repository, which need no torch."""

from __future__ import annotations

import os
from unittest.mock import patch

import numpy as np

from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import RankReader, write_rank

SIZE = 64 << 10
PIECE = Piece.of_whole("layer.weight", "uint8", (SIZE,))


def content(seed: int) -> ByteArray:
    return np.random.default_rng(seed).integers(0, 256, SIZE, np.uint8)


def checkpoint(
    repository: Repository, name: str = "m.checkpoints", label: str = "step-7", uid: int | None = None
) -> Commit:
    """Add a checkpoint of `content(1000)`, as if the user `uid` wrote it."""
    series = Series(repository, name, EntryKind.CHECKPOINT)
    rank = series.write(0, {PIECE: content(1000)}, {})
    with patch("os.getuid", return_value=os.getuid() if uid is None else uid):
        return series.commit([rank], label)


def versions(repository: Repository, count: int, after: Commit | None = None) -> list[Commit]:
    """Add versions of `m.weights`. Version N names the trees of `content(0)` to `content(N)`."""
    series = Series(repository, "m.weights", EntryKind.WEIGHTS)
    nodes, made = list(after.nodes if after else ()), []
    for number in range(len(nodes), len(nodes) + count):
        rank = write_rank(repository, 0, {PIECE: content(number)}, {}, history=None)
        nodes.append(rank.node(f"p{number}.0" if number else "k.0"))
        summary = {"label": str(number), "version": number, "chain": {"links": "private"}}
        made.append(series.add(series.ids(), [rank], nodes, summary, None))
    return made


def is_whole(repository: Repository, version: Commit) -> bool:
    """Whether `repository` has this version, and gives the right bytes for all of its trees."""
    found = []
    for node in repository.read_commit(version.ref).nodes:
        found.append(np.zeros(SIZE, np.uint8))
        RankReader(repository, node.ref, version.ref.name).read([(0, found[-1])])
    return np.array_equal(found, [content(number) for number in range(version.summary["version"] + 1)])
