"""Prints the documents in which this interpreter's cw-snapshot counts outcomes: outcomes.py EMPTY_FOLDER

The recordings under the schedulers have the outcomes of a few jobs. Totals take a runner five minutes, and
the other documents need a faulty node or driver, so here their writers are called directly.
"""

from __future__ import annotations

import json
import sys
from itertools import cycle
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.policy.fleet.unsaved_rate import publish_rate
from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import GpuHarm
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records import gpu_drivers, outcome_totals, protection_switch, unprotected
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.store.directory import DirectoryStore

NOW = 1_800_000_000.0


def documents_and_counts(folder: Path) -> dict[str, Any]:
    store = DirectoryStore(folder)
    counted = [
        CountedOutcome(f"job{number}", "0", outcome, cause, NOW - 1000 * number, "evidence")
        for number, (outcome, cause) in enumerate(zip(cycle(JobOutcome), OutcomeCause))
    ]
    for outcome in counted[2:]:
        count_outcome(store, outcome)
    outcome_totals.fold_outcomes(store, NOW)
    # Two are not folded yet. The third is, and a step that was repeated has recorded it again.
    for outcome in counted[:3]:
        count_outcome(store, outcome)
    publish_rate(store, 1e-6)

    harm = GpuHarm("job0", "n1", NOW, "evidence")
    gpu_drivers.change_driver(store, "a driver", lambda old: old.with_harm("uid-1", harm).confirmed_by(harm))
    protection_switch.set_switch(store, protection_switch.ProtectionSwitch(is_off=True, at=NOW))
    unprotected.publish_node_fault(store, "n1", unprotected.UnprotectedReason(unprotected.CANNOT_READ, "why"))

    keys = sorted(str(path.relative_to(folder)) for path in folder.rglob("*.json"))
    counts = outcome_totals.read_totals(store, NOW).counts()
    return {
        "now": NOW,
        "documents": {key: store.get(key).document for key in keys},
        "counts": {" ".join(pair): count for pair, count in counts.items()},
    }


if __name__ == "__main__":
    print(json.dumps(documents_and_counts(Path(sys.argv[1]))))
