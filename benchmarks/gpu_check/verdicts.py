"""Running steps, each with a time limit and a verdict, and the archive that records them."""

from __future__ import annotations

import json
import os
import signal
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError

Facts = dict[str, Any]


class StepFailedError(Exception):
    """The step has found something that does not work."""


class LateError(BaseException):
    """The step's time is over. No Exception, so that nothing on the way takes it for a failure of its own."""


@dataclass
class Step:
    name: str
    verdict: str = "not done"
    """`ok`, `FAILED`, `skipped` if the machine lacks what it needs, or `not done` if it never ended."""
    seconds: float = 0.0
    why: str = ""
    facts: Facts = field(default_factory=dict)


class Verdicts:
    """The results are on disk before each step, because a failing driver can take the machine with it.

    :param evidence: the folder that becomes the archive.
    :param copy: where check.json goes besides.
    :param seconds: the limit of each step.
    """

    def __init__(self, evidence: Path, archive: Path, copy: Path | None, seconds: float) -> None:
        self._evidence, self._archive, self._copy, self._seconds = evidence, archive, copy, seconds
        self._begun = datetime.now(UTC).isoformat(timespec="seconds")
        self.steps: list[Step] = []

    def do(self, name: str, work: Callable[[Facts], object], lacks: str = "") -> None:
        step = Step(name, "skipped", why=lacks) if lacks else Step(name)
        self.steps.append(step)
        if not lacks:
            self.write()
            begun = time.monotonic()
            step.why = self._failure(work, step.facts)
            step.verdict, step.seconds = "FAILED" if step.why else "ok", round(time.monotonic() - begun, 2)
        print(f"{step.verdict:8} {step.name}  {step.seconds} s", file=sys.stderr, flush=True)

    def _failure(self, work: Callable[[Facts], object], facts: Facts) -> str:
        try:
            with limited(self._seconds):
                work(facts)
        except LateError:
            return f"not within {self._seconds:.0f} s (--limit)"
        except CwError as error:
            return "\n".join([error.message, *error.evidence])
        except StepFailedError as error:
            return str(error) or "failed"
        except Exception as error:  # whatever it is, the others may work
            return f"{type(error).__name__}: {error}"
        return ""

    def write(self) -> None:
        document = {"check": "gpu", "begun": self._begun, "steps": [asdict(step) for step in self.steps]}
        for path in filter(None, (self._evidence / "check.json", self._copy)):
            path.write_text(json.dumps(document, indent=1) + "\n")
        with self._archive.open("wb") as file:
            with tarfile.open(fileobj=file, mode="w:gz", compresslevel=3) as archive:
                archive.add(self._evidence, "gpu-check")
            file.flush()
            os.fsync(file.fileno())


@contextmanager
def limited(seconds: float) -> Iterator[None]:
    """:raises LateError: in whatever is done after so long, and again when that takes its time to end."""

    def late(*_: object) -> None:
        raise LateError

    before = signal.signal(signal.SIGALRM, late)
    signal.setitimer(signal.ITIMER_REAL, seconds, 10)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
