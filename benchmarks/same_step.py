"""What the same-step hook costs while nothing fails, how fast a replay catches up, what the mirror costs, and
how many bytes a rescue moves.
"""

from __future__ import annotations

import json
import os
import random
import re
import select
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean, median, quantiles
from typing import NamedTuple

import torch
import transformers.models.gpt2.modeling_gpt2  # noqa: F401 - once, for all ranks

from benchmarks import same_step_mirror, same_step_rescue
from benchmarks.report import Report, Row, against, at_most, options_of
from cw_snapshot.same_step.plan import UNWATCHED_STEPS
from tests.same_step.trial import Trial

JOB = Path(__file__).absolute().parent / "jobs/language_model.py"
PARTS = ("mirror", "rescue", "hook")


class StepTimes(NamedTuple):
    """One step of one rank. `outside` is outside of torch's heavy calls."""

    seconds: float
    processor_outside: float
    seconds_outside: float
    page_faults: int


class PairedTrial(Trial):
    """A job with the hook and one without make a step each in turn. Then a rank dies, and is replayed."""

    rank_seconds = 3600

    def __init__(self, folder: str, skipped: int, pairs: int, *words: str) -> None:
        self.skipped, self.pairs = skipped, pairs
        self.step = UNWATCHED_STEPS + skipped + 1
        self.steps = self.step + 2
        super().__init__(folder, "forward", str(JOB), str(self.steps), *words)

    def train(self, out: Path) -> None:
        # The hook would watch the benchmark's own modules as the job's.
        for name in list(sys.modules):
            if re.match(r"__mp_main__|benchmarks|tests|cw_snapshot\.(?!same_step)", name):
                del sys.modules[name]
        super().train(out)

    def _pipes(self, run: str) -> list[int]:
        (self.folder / run).mkdir()
        paths = [self.folder / run / one for one in (*(f"turn.{n}" for n in range(self.world)), "done")]
        for path in paths:
            os.mkfifo(path)
        return [os.open(path, os.O_RDWR) for path in paths]

    def measure(self) -> None:
        without, hooked = self._pipes("plain"), self._pipes("death")
        plain = self.start("plain", lambda _, out: self.train(out))
        dying = self.start("death", self.die_or_survive)
        try:
            for step in range(1, self.step):
                for pipes in [without] * (step <= UNWATCHED_STEPS + self.pairs) + [hooked]:
                    _make_step(*pipes)
        except BaseException:
            plain += dying
            raise
        finally:
            for pid in plain:
                os.kill(pid, signal.SIGKILL)
            self.finish(plain)
        for turn in hooked[:-1]:
            os.write(turn, b".")
        if reason := self.rescue_and_plan(dying):
            sys.exit(f"no replay: {reason}")
        if any(self.finish(self.start("replay", self.replay))):
            sys.exit("the replay has failed")
        if any(len(json.loads(one)) != self.skipped for one in self.read("replay", "skipped")):
            sys.exit("the replay has computed steps")
        for run in ("plain", "death"):
            if not all(map(str.startswith, self.read("replay", "losses"), self.read(run, "losses"))):
                sys.exit("the replay's losses differ")

    def times(self, run: str) -> list[list[StepTimes]]:
        """Return, for each step that the replay skips, the times of each rank."""
        ranks = [one.splitlines()[UNWATCHED_STEPS : self.step - 1] for one in self.read(run, "times")]
        return [[StepTimes(*json.loads(one)) for one in step] for step in zip(*ranks, strict=True)]

    def paired(self, field: str) -> tuple[list[float], list[float]]:
        """Return the ranks' mean in each pair of steps: with the hook, and without.

        Of `seconds_outside` it is the least: the other rank also waits for this one to reach the gate.
        """
        of_ranks = min if field == "seconds_outside" else mean
        hooked, plain = (
            [of_ranks(getattr(one, field) for one in step) for step in self.times(run)[: self.pairs]]
            for run in ("death", "plain")
        )
        return hooked, plain

    def added_ms(self, field: str) -> float:
        return 1e3 * median(ours - theirs for ours, theirs in zip(*self.paired(field), strict=True))


def _make_step(*pipes: int) -> None:
    *turns, done = pipes
    for turn in turns:
        os.write(turn, b".")
    for _ in turns:
        while not select.select([done], [], [], 1)[0]:
            if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                sys.exit("a rank has failed")
        os.read(done, 1)


def interval(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Describe the 95 % interval of the median ratio, by a bootstrap."""
    ratios, dice = [a / b for a, b in zip(ours, theirs, strict=True)], random.Random(1)  # noqa: S311
    low, *_, high = quantiles((median(dice.choices(ratios, k=len(ratios))) for _ in range(1000)), n=40)
    return f"95 %: {low:.3f} to {high:.3f}"


def measure_hook(report: Report, *, quick: bool) -> None:
    skipped, pairs = (20, 20) if quick else (200, 60)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        narrow = PairedTrial(folder, 200, 200, "narrow")
        narrow.measure()
        fixed, fixed_clock = narrow.added_ms("processor_outside"), narrow.added_ms("seconds_outside")
    with tempfile.TemporaryDirectory() as folder:
        trial = PairedTrial(folder, skipped, pairs)
        trial.measure()
        gib = int(trial.read("death", "state_bytes")[0]) / (1 << 30)
        added, added_clock = trial.added_ms("processor_outside"), trial.added_ms("seconds_outside")
        (hooked, plain), faults = trial.paired("seconds"), trial.paired("page_faults")
        report.samples += [{"run": run, "steps": trial.times(run)} for run in ("plain", "death")]
        replayed = [max(one.seconds for one in step) for step in trial.times("replay")]
    peer, step = "without the hook", median(plain)
    report.add(replace(against("step", hooked, plain, unit="s", peer=peer), notes=interval(hooked, plain)))
    report.add(Row("page_faults", median(faults[0]), "a step", peer, median(faults[1])))
    for name, ms in (("hook_share", added), ("hook_share_with_waits", added_clock)):
        report.add(at_most(name, ms / 10 / step, unit="%", most=1, notes=f"{ms:.1f} ms"))
    report.add(at_most("hook_fixed", fixed, unit="ms", most=3, notes=f"{fixed_clock:.1f} ms with waits"))
    report.add(at_most("hook_per_gib", (added - fixed) / gib, unit="ms", most=2, notes=f"{gib:.2f} GiB"))
    report.add(Row("skipped_step", 1e3 * mean(replayed[:-1]), "ms"))
    report.add(Row("install", replayed[-1], "s"))  # the last skipped step installs the rescued state
    times, most = ([sum(replayed)], [skipped * mean(plain)]), None if quick else 0.1
    report.add(against(f"catch_up_{skipped}_steps", *times, unit="s", peer="recomputing", most=most))


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--only", action="append", choices=PARTS, help="measure only this part")
    options = parser.parse_args()
    report = Report("same_step")
    parts = options.only or PARTS
    if "mirror" in parts:
        report.rows += same_step_mirror.rows(quick=options.quick)
    if "rescue" in parts:
        report.rows += same_step_rescue.rows(quick=options.quick)
    if "hook" in parts:
        measure_hook(report, quick=options.quick)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
