"""The report of one tree's take: what was predicted, and what was measured."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import cast

from cw_snapshot.coordinator.protocol.messages.records import WriteStatsJson
from cw_snapshot.coordinator.protocol.messages.take import PredictionJson, TreeReportJson
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.memory.shadows.journal import PluginStats
from cw_snapshot.snapshot.preflight.prediction.collapse import CollapseResult
from cw_snapshot.snapshot.preflight.prediction.collapse_json import CollapseReportJson
from cw_snapshot.snapshot.preflight.prediction.predict import Prediction
from cw_snapshot.storage.write.stats import WriteStats


@dataclass(frozen=True, slots=True)
class CollapseReport:
    """What `take --collapse` did or would do to merge the job's small pages into huge pages, and how much
    that shortens the pause.
    """

    collapse: CollapseResult
    pause_before: float
    """The predicted pause in seconds, if the job's small pages are not merged into huge pages."""
    pause_after: float

    def to_json(self) -> CollapseReportJson:
        return {
            **self.collapse.to_json(),
            "pause_seconds_before": round(self.pause_before, 4),
            "pause_seconds_after": round(self.pause_after, 4),
        }


@dataclass(slots=True)
class TreeTakeReport:
    """The predictions, measurements and findings of one tree's take. If the take failed, what it did not get
    to measure keeps its default value.
    """

    job: str
    snapshot: str = ""
    pause_seconds: float | None = None
    """The measured pause; None with `--stop`, because the job did not resume."""
    times: dict[str, float] = field(default_factory=dict)
    predicted: Prediction | None = None
    preflight_seconds: float = 0.0
    """Time spent inspecting the job before anything was stopped."""
    collapsing: CollapseReport | None = None
    findings: list[Finding] = field(default_factory=list)
    processes: int = 0
    without_shadow: list[str] = field(default_factory=list)
    extra_memory_bytes: int = 0
    criu: PluginStats | None = None
    """The statistics of our library inside criu for this dump, such as the time that it took to fork the
    shadows.
    """
    stats: WriteStats = field(default_factory=WriteStats)
    store_seconds: float = 0.0
    """Seconds from the end of the pause to the commit."""
    durable_seconds: float = 0.0
    stopped_job: bool = False
    communicators: str | None = None
    """Whether NCCL's communicators were `kept` or `recreated`; None if the tree has none."""

    def compared(self) -> dict[str, dict[str, float | None]]:
        """Return the take's predicted and measured figures side by side. A prediction that is only an upper
        bound has the key `at_most`.
        """
        predicted = self.predicted
        if predicted is None:
            return {}
        stats = self.stats
        return {
            "pause_seconds": {"predicted": round(predicted.pause_seconds, 4), "actual": self.pause_seconds},
            "durable_seconds": {
                "predicted": round(predicted.durable_seconds, 3),
                "actual": round(self.durable_seconds, 3),
            },
            "read_bytes": {"predicted": predicted.read_bytes, "actual": stats.seen_bytes},
            "stored_bytes": {
                "predicted": predicted.stored_bytes,
                "at_most": predicted.stored_most_bytes,
                "actual": stats.stored_bytes,
            },
            "extra_memory_bytes": {
                "at_most": predicted.extra_memory_bytes,
                "actual": self.extra_memory_bytes,
            },
        }

    def to_json(self) -> TreeReportJson:
        return {
            "job": self.job,
            "snapshot": self.snapshot,
            "pause_seconds": self.pause_seconds,
            "pause_parts_seconds": self.times,
            "predicted": cast(PredictionJson, self.predicted.to_json()) if self.predicted else None,
            "compared": self.compared(),
            "preflight_seconds": round(self.preflight_seconds, 3),
            "collapse": self.collapsing.to_json() if self.collapsing else None,
            "findings": [finding.to_json() for finding in self.findings],
            "processes": self.processes,
            "without_shadow": self.without_shadow,
            "extra_memory_bytes": self.extra_memory_bytes,
            "criu": asdict(self.criu) if self.criu else None,
            "pages": cast(WriteStatsJson, asdict(self.stats)),
            "store_seconds": round(self.store_seconds, 3),
            "durable_seconds": round(self.durable_seconds, 3),
            "stopped_job": self.stopped_job,
            "communicators": self.communicators,
        }
