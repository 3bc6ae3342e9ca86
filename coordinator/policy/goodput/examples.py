"""The built-in example inputs of the goodput simulator, each with its source, and the results that others
have published for them.

`inputs.py` describes each input. `VALUE@SIZE` is a value for a job of SIZE nodes, or for `mtbf` of SIZE GPUs.
The example `fleet` is our own. The others reproduce published comparisons of checkpoints with TorchPass,
Clockwork's product for migration.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class GoodputInput:
    """One input of the goodput simulator, as text, and where its value comes from. The origin `fitted` means
    that it was chosen to reproduce a published result, and `measured` that the cluster's records gave it.
    """

    value: str
    origin: Literal["published", "measured", "fitted", "assumption", "yours"]
    source: str


@dataclass(frozen=True, slots=True)
class PublishedResult:
    """A figure that others have published for one way to handle failures (`strategy`, such as checkpoints).
    It is shown beside our simulated or our linear estimate (`model`) of the same quantity (`field`): the
    job's wall time, or the fraction of GPU time lost.
    """

    strategy: str
    model: Literal["simulated", "linear"]
    field: Literal["wall_seconds", "loss"]
    value: float


_BENCHMARK = "Clockwork, Keeping Distributed Training Running Through Failures"
_COSTS = "Clockwork's cost example for 1,024 GPUs"
_UNMEASURED = "not measured on GPUs"

COORDINATOR_PAUSE = GoodputInput("2s@2048", "assumption", "CPU time with hollow nodes, for a GPU job")
COORDINATOR_RESTART = GoodputInput("9s@2048", "assumption", "CPU time with hollow nodes")
"""What the coordinator adds to a pause and to a recovery. Hollow nodes run the real agent, but no workload.
A test checks that docs/guides/goodput.md agrees with these figures.
"""

# Our benchmarks have no data loader, no GPU and little state, so their figures would favour same-step.
_SAME_STEP = {
    "same_step_catch_up": GoodputInput(
        "10%", "assumption", "loading the data; 0.9% on CPUs without a loader"
    ),
    "same_step_rollbacks": GoodputInput("25%", "assumption", "failures of whole racks, and refused replays"),
    "same_step_overhead": GoodputInput("1%", "assumption", f"{_UNMEASURED}; 0.4% on CPUs"),
    "same_step_recomputed": GoodputInput("10%", "assumption", "some steps can't be skipped"),
    "same_step_rescue": GoodputInput("30s", "assumption", "docs/internals/same-step-at-size.md"),
    "mirror_overhead": GoodputInput("1%", "assumption", f"{_UNMEASURED}: 2 GB a GPU at 20 GB/s, each step"),
    "mirror_steps": GoodputInput("2", "assumption", "a version of each step, safe two steps later"),
}
_FLEET = {
    "gpus": GoodputInput("4096", "assumption", "an example"),
    "gpus_per_node": GoodputInput("8", "assumption", "a usual node"),
    "gpu_hour_price": GoodputInput("3", "published", f"{_COSTS}, in dollars"),
    "work": GoodputInput("30d", "assumption", "an example"),
    "mtbf": GoodputInput(
        "3.09h@16384", "published", "Meta, The Llama 3 Herd of Models: 419 failures in 54 days"
    ),
    "arrivals": GoodputInput("exponential", "assumption", "failures are independent"),
    "checkpoint_interval": GoodputInput("optimal", "assumption", "Daly's interval"),
    "checkpoint_pause": GoodputInput("1m", "assumption", "a synchronous write"),
    "checkpoint_lag": GoodputInput("0s", "assumption", "a synchronous write"),
    "checkpoint_restart": GoodputInput("10m", "published", "SemiAnalysis, ClusterMAX: 10 to 15 min"),
    "snapshot_interval": GoodputInput("optimal", "assumption", "Daly's interval"),
    "snapshot_pause": GoodputInput(
        "40s", "assumption", f"{_UNMEASURED}: 80 GB out at 3 GB/s, back at 6 GB/s"
    ),
    "snapshot_lag": GoodputInput("5m", "assumption", f"{_UNMEASURED}: 640 GB a node at about 2 GB/s"),
    "snapshot_restart": GoodputInput("6m", "assumption", f"{_UNMEASURED}: 1 min to detect, 5 min to restore"),
    "coordinator_pause": COORDINATOR_PAUSE,
    "coordinator_restart": COORDINATOR_RESTART,
    "failed_takes": GoodputInput("1%@2048", "assumption", "our goal; no cluster has measured it"),
    **_SAME_STEP,
    "step": GoodputInput("10s", "assumption", "an example"),
    "migration_share": GoodputInput("30%", "assumption", "only failures that give warning"),
    "migration_pause": GoodputInput("10m", "assumption", f"{_UNMEASURED}: 5 min to take, 5 min to restore"),
    "spares": GoodputInput("2", "assumption", "an example"),
    "spare_cost": GoodputInput("100%", "assumption", "spares are idle"),
    "spare_refill": GoodputInput("1d", "assumption", "a repair"),
    "wait_without_spare": GoodputInput("10m", "published", _COSTS),
    "seed": GoodputInput("1", "assumption", "any will do"),
}
_COMPARISON = _FLEET | {
    "checkpoint_pause": GoodputInput("0s", "assumption", "not counted separately"),
    "checkpoint_lag": GoodputInput("0s", "assumption", "not counted separately"),
    "snapshot_interval": GoodputInput("off", "assumption", "not part of the comparison"),
    "coordinator_pause": GoodputInput("0s", "assumption", "not part of the comparison"),
    "coordinator_restart": GoodputInput("0s", "assumption", "not part of the comparison"),
    "failed_takes": GoodputInput("0%", "assumption", "not part of the comparison"),
    "spares": GoodputInput("0", "assumption", "not counted separately"),
    "wait_without_spare": GoodputInput("0s", "assumption", "part of the fitted times"),
}
_HOURLY = _COMPARISON | {
    "gpus": GoodputInput("64", "published", _BENCHMARK),
    "work": GoodputInput("400m", "fitted", "8 s for each of the published 3,000 steps"),
    "mtbf": GoodputInput("1h", "published", _BENCHMARK),
    "arrivals": GoodputInput("uniform", "published", f"{_BENCHMARK}: 45 to 75 min"),
    "checkpoint_interval": GoodputInput("800s", "fitted", "8 s for each of the published 100 steps"),
    "checkpoint_restart": GoodputInput("25.7m", "fitted", "to 818 min"),
    "migration_share": GoodputInput("100%", "assumption", "TorchPass handled every injected failure"),
    "migration_pause": GoodputInput("47s", "fitted", "to TorchPass's 405 min"),
}
_CALCULATOR = _COMPARISON | {
    "gpus": GoodputInput("4096", "published", "SemiAnalysis, ClusterMAX calculator"),
    "mtbf": GoodputInput(
        "7.9h@1024", "assumption", "scales a point of arXiv 2410.21680, whose node rate is lower"
    ),
    "checkpoint_interval": GoodputInput(
        "25m", "fitted", "only interval / 2 + restart follows from the result"
    ),
    "migration_share": GoodputInput("90%", "published", "Clockwork's guarantee for TorchPass"),
}
_GOLD = _CALCULATOR | {
    "checkpoint_restart": GoodputInput("3.7m", "fitted", "to 13.7%"),
    "migration_pause": GoodputInput("1.9m", "fitted", "to TorchPass's 2.8%"),
}
_SILVER = _CALCULATOR | {
    "checkpoint_restart": GoodputInput("21.3m", "fitted", "to 28.5%"),
    "migration_pause": GoodputInput("9.8m", "fitted", "to TorchPass's 10.3%"),
}

EXAMPLES: Mapping[str, Mapping[str, GoodputInput]] = {
    "fleet": _FLEET,
    "hourly": _HOURLY,
    "gold": _GOLD,
    "silver": _SILVER,
}
PUBLISHED: Mapping[str, tuple[PublishedResult, ...]] = {
    "hourly": (
        PublishedResult("checkpoints", "simulated", "wall_seconds", 818 * 60),
        PublishedResult("checkpoints+migration", "simulated", "wall_seconds", 405 * 60),
    ),
    "gold": (
        PublishedResult("checkpoints", "linear", "loss", 0.137),
        PublishedResult("checkpoints+migration", "linear", "loss", 0.028),
    ),
    "silver": (
        PublishedResult("checkpoints", "linear", "loss", 0.285),
        PublishedResult("checkpoints+migration", "linear", "loss", 0.103),
    ),
}
"""The results that others have published for each built-in example of the goodput simulator. They are printed
beside ours, and never enter our calculation.
"""
