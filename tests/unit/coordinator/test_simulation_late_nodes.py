"""If one node in 1,000 is up to 5 s late in a phase, or fails an upload, takes of 2,048 nodes still succeed
with one pause (docs/internals/simulation.md).
"""

from collections import Counter

import pytest

from cw_snapshot.coordinator.protocol.barrier import NCCL_TAKE
from tests.support.simulation.late_nodes.plan import TAKES
from tests.support.simulation.seeds import require_success, simulate


def test_nodes_are_late_in_every_phase_and_fail_uploads() -> None:
    results = require_success("late-cpu:0", "relayed-late-gpu:1")
    struck = sum((Counter(result["faults"]) for result in results), Counter())
    assert struck.keys() >= {*NCCL_TAKE, "failed upload"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["relayed-late-cpu", "relayed-late-gpu"])
def test_99_percent_of_takes_succeed_with_one_pause(kind: str) -> None:
    results = simulate(f"{kind}:1-60")
    failures = {result["seed"]: result["failure"] for result in results if result["failure"]}
    assert all(why.startswith("a take has failed") for why in failures.values()), failures
    assert sum(result["faults"]["failed takes"] for result in results) <= len(results) * TAKES / 100, failures
