"""What the plugin adds to a step of 8 tasks of `true` on a real Slurm, against the same step without it."""

from __future__ import annotations

import signal
import sys
from statistics import median

from benchmarks.report import Report, against, at_most, options_of
from tests.support.lab.slurm_site import SlurmSite, slurm_site

GOAL_SECONDS = 0.3
SCRIPT = "TIMEFORMAT=%R; for _ in 1 2 3 4 5; do time srun --overcommit --ntasks=8 true; done"


def step_seconds(site: SlurmSite, *, with_plugin: bool) -> float:
    site.plug(with_plugin)
    job = site.submit(SCRIPT)
    site.finish(job)
    return median(map(float, site.output(job).split()))


def main() -> int:
    options = options_of(__doc__).parse_args()
    report = Report("slurm_start")
    with slurm_site(1) as site:
        for name, number in (("step", signal.SIGCONT), ("step_hung_agent", signal.SIGSTOP)):
            site.signal_unit("n1", "cw-snapshot-agent", number)
            ours = []
            plain = []
            for _ in range(1 if options.quick else 7):
                ours.append(step_seconds(site, with_plugin=True))
                plain.append(step_seconds(site, with_plugin=False))
            report.add(against(name, ours, plain, unit="s", peer="without the plugin"))
            report.add(at_most(f"{name}_added", median(ours) - median(plain), unit="s", most=GOAL_SECONDS))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
