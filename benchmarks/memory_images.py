"""Real memory of training jobs as files, so that every tool stores the same bytes: criu's images."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

from benchmarks.pause import engine
from benchmarks.peer import dump
from tests.support.engine import Engine, eventually, losses

STEPS_APART = 50
FIRST_STEPS = 5
PATIENCE_SECONDS = 1200
STILL_SECONDS = 3.0
"""Between two steps when a job is dumped: all its ranks stand at the same one."""


@dataclass(frozen=True)
class Images:
    """Folders of images: a job of two ranks, the same job later, and one large rank."""

    job: Path
    later: Path
    large: Path

    @classmethod
    def of(cls, folder: Path) -> Images:
        return cls(folder / "job", folder / "later", folder / "large")


def make_images(images: Images, *, width: int, large_width: int) -> None:
    """Train and dump. A tensor has 4 * `width` ** 2 bytes, a rank about ten times that."""
    with engine() as e:
        train(e, 2, width)
        dump_between_steps(e, images.job)
        wait_for_steps(e, STEPS_APART)
        dump_between_steps(e, images.later)
    with engine() as e:
        train(e, 1, large_width)
        dump_between_steps(e, images.large)


def train(e: Engine, ranks: int, width: int) -> None:
    """Start a training, and wait until it has done some steps."""
    hurry(e).touch()
    script = Path("examples/train_ddp.py").absolute()
    words = [sys.executable, "-u", script, "--out", e.folder / "out", "--steps", "1000000"]
    words += [
        "--width",
        str(width),
        "--sleep",
        str(STILL_SECONDS),
        "--slow-while",
        hurry(e),
        "--workers",
        "0",
    ]
    e.job("ddp", words, "--nproc-per-node", str(ranks))
    eventually("it trains", lambda: steps_done(e) >= FIRST_STEPS, PATIENCE_SECONDS)


def hurry(e: Engine) -> Path:
    """While this file exists, steps follow one another quickly."""
    return e.folder / "hurry"


def steps_done(e: Engine) -> int:
    """Steps that every rank has done."""
    return min(map(len, losses(e.folder / "out").values()), default=0)


def wait_for_steps(e: Engine, more: int) -> None:
    before = steps_done(e)
    eventually(f"{more} more steps", lambda: steps_done(e) >= before + more, PATIENCE_SECONDS)


def dump_between_steps(e: Engine, folder: Path) -> None:
    """Dump the job while all its ranks wait for their next step."""
    folder.mkdir(parents=True)
    hurry(e).unlink()
    wait_for_steps(e, 2)
    dump(e.root("ddp"), folder)
    hurry(e).touch()
