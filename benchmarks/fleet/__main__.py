"""What one leader and `cluster status` cost with 5,000 running and 50,000 ended Slurm jobs, beside a tenth of
that. It needs root. `cluster.py` says what is real.
"""

from __future__ import annotations

import json
import sys

from benchmarks.hollow.run import isolated
from benchmarks.hollow.scenario import Scenario
from benchmarks.report import Report, Row, against, arguments, at_most

_JOBS_OF_NODE = 8


def measure(running: int) -> dict[str, float]:
    scenario = Scenario(max(2, running // _JOBS_OF_NODE), (), "slurm", sockets=0, patience=10)
    *_, line = isolated(scenario, "benchmarks.fleet.steps", str(running), str(10 * running))
    return json.loads(line)


def main() -> int:
    options = arguments(__doc__ or "")
    count = 100 if options.quick else 5000
    small = measure(count // 10)
    large = measure(count)
    report = Report("fleet", samples=[small, large])
    for name in ("poll", "status"):
        report.add(at_most(f"{name}_requests", large[f"{name}_requests"], unit="", most=100))
        cpu = f"{name}_cpu"
        report.add(against(cpu, [large[cpu]], [small[cpu]], unit="s", peer=f"{count // 10} jobs", most=12))
    report.add(at_most("leader_memory", large["leader_memory"], unit="MiB", most=1e9 / 2**20))
    report.add(at_most("edit_seconds", large["edit_seconds"], unit="s", most=60))
    for name in ("status_lines", "saves_begun"):
        report.add(Row(name, large[name], ""))
    for name in ("adoption_seconds", "array_end_seconds", "takeover_seconds", "preemption_seconds"):
        report.add(Row(name, large[name], "s"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
