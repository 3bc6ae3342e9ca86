"""Predict a take's pause and cost from the tree's size, this machine's measured speed and earlier takes."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from cw_snapshot.coordinator.config.open_repository import repository_name
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases import calibration
from cw_snapshot.coordinator.node.phases.take_report import CollapseReport
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.operations.take_history import past_takes, predict_rates
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.preflight.prediction import collapse, tree_size
from cw_snapshot.snapshot.preflight.prediction.collapse import CollapseCandidate
from cw_snapshot.snapshot.preflight.prediction.predict import MeasuredRates, Prediction, TreeSize, predict

_HEADROOM_PARTS = 4
"""The divisor of the available memory that limits how much a job may grow when its small pages are merged
into huge pages: 4 means a quarter. The rest is left for the shadows.
"""


class TakePredictor:
    """Predicts the pause and cost of one job's takes. This machine's measured speed and the records of
    earlier takes are loaded once.
    """

    def __init__(self, job: str, settings: Settings) -> None:
        self._pace = calibration.current_calibration(settings.state_dir)
        self.rates: MeasuredRates = predict_rates(
            list(past_takes(settings.state_dir)), job, repository_name(settings), settings.threads
        )

    def predict(self, facts: TreeSize, spent_seconds: float = 0.0) -> Prediction:
        """Return what a take of a tree of this size would cost.

        :param spent_seconds: time already spent on the take.
        """
        return predict(facts, self._pace, self.rates, spent_seconds)

    def after_collapse(self, prediction: Prediction, candidates: list[CollapseCandidate]) -> Prediction:
        """Predict a take's pause and cost as if the address ranges `candidates` of the job had been merged
        from small pages into huge pages.
        """
        return self.predict(collapsed(prediction.facts, candidates))

    def planned_collapse(self, tree: Tree, prediction: Prediction) -> CollapseReport:
        """Return the most by which merging the job's small pages into huge pages (`--collapse`) could shorten
        the pause. The real gain may be less, since the job may forbid huge pages.
        """
        candidates = collapse.find(tree)
        return CollapseReport(
            collapse.planned(candidates),
            prediction.pause_seconds,
            self.after_collapse(prediction, candidates).pause_seconds,
        )

    def collapse(self, tree: Tree, before: Prediction) -> CollapseReport:
        """Merge the running job's small pages into huge pages, which are quicker to fork. Return what was
        merged, and the predicted pause before and after.
        """
        candidates = collapse.find(tree)
        free_memory = min(group.headroom for group in cgroups.memory_of(member.pid for member in tree.living))
        outcome = collapse.collapse(
            candidates,
            headroom=free_memory // _HEADROOM_PARTS,
            limit=deadlines.collapse_limit(len(candidates) * tree_size.HUGE_BYTES),
        )
        # Keep the earlier CPU load, so the report shows only the gain from huge pages.
        unchanged_fields = ("busy", "gpu_bytes", "gpu_processes", "arena_gpus")
        after = replace(
            tree_size.read(tree), **{name: getattr(before.facts, name) for name in unchanged_fields}
        )
        return CollapseReport(outcome, before.pause_seconds, self.predict(after).pause_seconds)


def collapsed(facts: TreeSize, candidates: list[CollapseCandidate]) -> TreeSize:
    """Return a tree's memory figures, from which its pause is predicted, as they would be if the address
    ranges `candidates` were merged from small pages into huge pages.
    """
    ranges = Counter(candidate.pid for candidate in candidates)
    pages: Counter[int] = Counter()
    for candidate in candidates:
        pages[candidate.pid] += candidate.pages
    forks = tuple(fork.collapsed(ranges[fork.pid], pages[fork.pid]) for fork in facts.forks)
    growth = sum(candidate.growth_bytes for candidate in candidates)
    return replace(facts, forks=forks, private_bytes=facts.private_bytes + growth)
