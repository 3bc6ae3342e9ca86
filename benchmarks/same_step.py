"""What the same-step hook costs while nothing fails, and how fast a replay catches up."""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import mean, median

import torch
import transformers.models.gpt2.modeling_gpt2  # noqa: F401 - once, for all ranks

from benchmarks.report import Report, Row, against, arguments, at_most
from cw_snapshot.same_step.plan import UNWATCHED_STEPS
from tests.same_step.trial import Trial

JOB, CATCH_UP_STEPS = Path(__file__).parent / "jobs/language_model.py", 200


def measure(skipped: int, *words: str) -> tuple[dict[str, list[list[float]]], float]:
    """Return rank 0's times of the steps that a replay skips, in each run, and the GiB of its state."""
    last = UNWATCHED_STEPS + skipped
    with tempfile.TemporaryDirectory() as folder:
        trial = Trial(folder, "forward", str(JOB.absolute()), str(last + 3), *words)
        trial.steps, trial.step, trial.rank_seconds = last + 3, last + 1, 3600
        outcome = trial.outcome()
        if [len(one) for one in outcome.get("skipped", ())] != [skipped] * 2:
            sys.exit(f"no replay: {outcome.get('rollback') or outcome.get('refusals')}")
        if outcome["losses"] != outcome["undisturbed"]:
            sys.exit("the replay's losses differ")
        lines = {run: trial.read(run, "times")[0].splitlines() for run in ("plain", "death", "replay")}
        times = {run: [json.loads(one) for one in lines[run][UNWATCHED_STEPS:last]] for run in lines}
        return times, int(Path(folder, "plain/state_bytes").read_text()) / (1 << 30)


def added_ms(times: dict[str, list[list[float]]]) -> float:
    return 1e3 * (median(one[1] for one in times["death"]) - median(one[1] for one in times["plain"]))


def main() -> int:
    options, report = arguments(__doc__ or ""), Report("same_step")
    torch.set_num_threads(1)
    narrow, _ = measure(100, "narrow")
    times, gib = measure(20 if options.quick else CATCH_UP_STEPS)
    plain, hooked, replayed = ([one[0] for one in times[run]] for run in ("plain", "death", "replay"))
    fixed, added, step = added_ms(narrow), added_ms(times), median(plain)
    report.add(against("step", hooked, plain, unit="s", peer="without the hook"))
    report.add(at_most("hook_share", added / 10 / step, unit="%", most=1, notes=f"{added:.1f} ms"))
    report.add(at_most("hook_fixed", fixed, unit="ms", most=3))
    report.add(at_most("hook_per_gib", (added - fixed) / gib, unit="ms", most=2, notes=f"{gib:.2f} GiB"))
    skip, install = mean(replayed[:-1]), replayed[-1]  # the last skipped step installs the rescued state
    report.add(Row("skipped_step", 1e3 * skip, "ms"))
    report.add(Row("install", install, "s"))
    catch_up = [(CATCH_UP_STEPS - 1) * skip + install]
    recompute = [CATCH_UP_STEPS * mean(plain)]
    report.add(against("catch_up_200_steps", catch_up, recompute, unit="s", peer="recomputing", most=0.1))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
