"""Which downloads, temporary files and inotify queues keep a snapshot from being restored."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.snapshot.files.special.event_losses import ABANDONED_SECONDS, QueueHistory
from cw_snapshot.snapshot.files.temporary.listing import is_cache
from cw_snapshot.snapshot.take.downloads import PipeUser, is_download

PORTS = (40000, 443)
CURL = PipeUser(3, "curl", writes={1: 7}, connections=[PORTS])
TRAINING = PipeUser(4, "python", threads=9, writes={1: 7}, connections=[PORTS])
READER = PipeUser(5, "python", threads=9, reads={7})
LAUNCHER = PipeUser(5, "mpirun", reads={7, 8})
TEE = PipeUser(6, "tee", reads={7})


@pytest.mark.parametrize(
    ("process", "others", "is_busy"),
    [
        (CURL, [READER, PipeUser(2, "sh", writes={1: 7})], False),
        (CURL, [READER, PipeUser(2, "xargs", writes={1: 7})], False),
        (CURL, [TEE], False),
        (replace(CURL, writes={1: 7, 2: 7}), [READER], False),
        (replace(CURL, writes={1: 7, 2: 8}), [LAUNCHER], False),
        (replace(CURL, name="ssh", writes={5: 7}), [READER], False),
        (TRAINING, [READER], True),
        (TRAINING, [replace(TEE, writes={1: 9}), replace(READER, reads={9})], True),
    ],
)
def test_downloads(process: PipeUser, others: list[PipeUser], is_busy: bool) -> None:
    assert is_download(process, others, [PORTS] * is_busy)


@pytest.mark.parametrize(
    ("process", "others", "is_busy"),
    [
        (TRAINING, [TEE], True),
        (TRAINING, [READER], False),
        (replace(TRAINING, writes={1: 7, 2: 7}), [READER], True),
        (replace(TRAINING, writes={1: 7, 2: 8}), [LAUNCHER], True),
        (replace(TRAINING, name="wandb-core"), [TRAINING, TEE], True),
        (replace(TRAINING, reads={7}), [READER], True),
        (replace(CURL, name="aws", threads=9), [TRAINING, TEE], True),
        (replace(CURL, has_file=True, writes={1: 7, 2: 8}), [LAUNCHER], True),
        (replace(CURL, writes={2: 7}), [READER], True),
        (replace(CURL, name="wget", resumes=True), [READER], True),
        (replace(CURL, connections=[]), [READER], False),
        (CURL, [], True),
    ],
)
def test_what_is_no_download(process: PipeUser, others: list[PipeUser], is_busy: bool) -> None:
    assert not is_download(process, others, [PORTS] * is_busy)


def test_caches_are_known_by_names_within_the_jobs_own_folder() -> None:
    top = "/cache/tmp/job7"
    caches = ("torchinductor_me/ab/c.py", ".triton/x", "jax_cache/y", "env/__pycache__/z.pyc", ".cache")
    assert all(is_cache(f"{top}/{name}", top) for name in caches)
    others = ("parts/1", "cached_features.pt", "torchinductor_me/precompiled_headers/a.h")
    assert not any(is_cache(f"{top}/{name}", top) for name in others)


@pytest.mark.parametrize(
    ("sizes", "is_abandoned"),
    [((32, 32), True), ((0, 32, 64), True), ((0, 32), False), ((64, 32, 96), False)],
)
def test_a_queue_is_abandoned_if_it_never_shrinks(sizes: tuple[int, ...], is_abandoned: bool) -> None:
    history = QueueHistory()
    for number, size in enumerate(sizes, 1):
        history = history.after_take(size, number * ABANDONED_SECONDS)
    assert history.is_abandoned(len(sizes) * ABANDONED_SECONDS) is is_abandoned
