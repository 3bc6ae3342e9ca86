"""Takes one real job through a loss, a save and a failed save, and reads from its files what it has got."""

from __future__ import annotations

import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from tests.support.engine import eventually, whole_lines
from tests.support.routes.table import Feature, Route, features_of

_JOB = Path(__file__).parents[1] / "jobs/route.py"
VARIABLES = {"CWSNAP_HIDE_GAP": "jvm", "CW_HARMLESS_FILES": "*"}
"""The trial counts the steps that are repeated, and sees which deleted files come back. So it allows both."""


class RoutedJob(ABC):
    """`python3 route.py` with `VARIABLES`, started in `folder` by one route.

    :param folder: it lies outside /tmp, whose files every take stores.
    """

    route: Route

    def __init__(self, folder: Path, repository: Path) -> None:
        self.folder = folder
        self.repository = repository

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def take(self) -> None: ...

    @abstractmethod
    def lose(self) -> None:
        """Kill the job without a notice, if possible with its node."""

    @abstractmethod
    def give_notice(self) -> None:
        """Preempt the job, and return once it has ended."""

    @abstractmethod
    def resume(self) -> bool:
        """Do what the job's scheduler or operator does next. Return False if that is refused."""

    @abstractmethod
    def failures_survived(self) -> int: ...

    def steps(self) -> list[list[str]]:
        path = self.folder / "steps"
        return [line.split() for line in whole_lines(path.read_text())] if path.exists() else []

    def starts(self) -> int:
        return len({run for run, _ in self.steps()})

    def repeated(self) -> int:
        """Return by how many steps the job has gone back in all."""
        return sum(int(last) + 1 - int(step) for (_, last), (_, step) in pairwise(self.steps()))

    def wait_steps(self) -> None:
        before = len(self.steps())
        eventually("it makes steps", lambda: len(self.steps()) >= before + 4, 150, 0.1)

    @contextmanager
    def repository_away(self) -> Iterator[None]:
        aside = self.repository.rename(self.repository.with_name("unmounted"))
        try:
            yield
        finally:
            aside.rename(self.repository)


def assert_it_has_its_features(job: RoutedJob) -> None:
    shutil.copy(_JOB, job.folder)
    job.start()
    job.wait_steps()
    seen = {Feature.PRELOAD: "libcwclock.so" in (job.folder / "preloaded").read_text()}
    for event in (_loss, _save, _failed_save):
        seen |= event(job)
        print(seen)  # in case that a later event hangs
    assert seen == features_of(job.route)


def _loss(job: RoutedJob) -> dict[Feature, bool]:
    job.take()
    job.wait_steps()
    with job.repository_away():
        job.lose()
        needs_no_repository = job.resume()
        if needs_no_repository:
            job.wait_steps()
    if not needs_no_repository:
        assert job.resume()
        job.wait_steps()
    with suppress(AssertionError):  # the history is written once the job runs
        eventually("it is counted", job.failures_survived, 15, 0.5)
    is_resumed = job.starts() == 1 and job.repeated() > 0
    return {
        Feature.LOSS: is_resumed,
        Feature.CACHES: is_resumed and needs_no_repository,
        Feature.SAVINGS: job.failures_survived() == 1,
    }


def _save(job: RoutedJob) -> dict[Feature, bool]:
    before = (job.starts(), job.repeated())
    job.give_notice()
    (job.folder / "progress.json").unlink()  # as a script's EXIT trap would
    assert job.resume()
    job.wait_steps()
    starts, repeated = before
    return {
        # A handler may finish the step in which it has had its signal.
        Feature.SAVE: job.starts() == starts and job.repeated() - repeated in (0, 1),
        Feature.HANDLER: (job.folder / "signalled").exists(),
        Feature.SCRATCH: all((job.folder / name).exists() for name in ("progress.json", "work/closed")),
    }


def _failed_save(job: RoutedJob) -> dict[Feature, bool]:
    before = (job.starts(), job.repeated())
    (job.folder / "keep").touch()  # a refused restore would lead to a start from the top too
    with job.repository_away():
        job.give_notice()
    assert job.resume()
    job.wait_steps()
    starts, repeated = before
    return {Feature.OWN_CHECKPOINT: (job.starts(), job.repeated()) == (starts + 1, repeated)}
