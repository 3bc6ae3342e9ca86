"""Predicts the next take's throughput and corrects its estimated pause, from this node's records of earlier
takes.

A GPU take's `pause_parts_seconds` says when its pause reached each of these points: CUDA calls are blocked
(`locked`), GPU memory is on the host (`held`), the shadows exist (`shadowed`), GPU memory is back
(`released`), and the job runs again (`went`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.records.directory import StateDamagedError, read_json
from cw_snapshot.snapshot.preflight.prediction.predict import MeasuredRates

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.take import TreeReportJson

ASSUMED_RATE_OF_CORE = 80 << 20
"""The bytes of memory per second that one core is assumed to read, hash and compress beside a busy job, until
a take has been measured. Conservative: it assumes tensors, with few pages that are zero or already stored.
"""
_MAX_RECORDS = 200
"""How many records of recent takes are read to predict the next one. Each costs 0.1 ms."""
_MEDIAN_TAKES = 5
"""How many recent takes go into the median measurements from which the next take is predicted."""
_LEAST_FOR_RATE = 64 << 20
"""The fewest bytes of memory that an earlier take must have read to count in the estimate of throughput.
Fixed costs dominate smaller takes.
"""
_LEAST_FOR_FACTOR = 3
"""How many of a job's pauses must have been measured before they are used to correct its predicted pause. A
single one may have hit a busy moment.
"""
_LARGEST_FACTOR = 2.0


@dataclass(frozen=True, slots=True)
class PastTake:
    """The measurements of one successful take."""

    job: str
    repository: str
    seen_bytes: int
    """The bytes of memory that the take read, before deduplication and compression."""
    stored_bytes: int
    store_seconds: float
    """The seconds from the end of the pause to the commit."""
    pause_ratio: float | None
    """The take's actual pause divided by the pause that the cost model predicted, before any correction from
    earlier takes. None if the two can't be compared, as when the pause included copying GPU memory.
    """
    gpu_pace: float | None = None
    """The seconds per byte that copying GPU memory to the host and back took."""
    nccl_seconds: float | None = None
    """How many seconds of the take's pause were spent on NCCL: from blocking its calls until the GPU driver
    had blocked all of the job's CUDA calls, plus from unblocking those until NCCL had reconnected.
    """
    arena_gpus: int = 0
    """The number of GPUs whose memory our worker copied, in parallel, to *arenas*: our own buffers in host
    memory (docs/internals/gpu.md). 0 if the take used none.
    """


def past_takes(state_dir: Path) -> Iterator[PastTake]:
    """Yield the takes that succeeded on this node, newest first."""
    folder = state_dir / "operations"
    names = sorted((path.name for path in folder.glob("*-take-*")), reverse=True) if folder.is_dir() else []
    for name in names[:_MAX_RECORDS]:
        try:
            record = read_json(folder / name / "operation.json")
        except StateDamagedError as error:
            log_dropped(error)
            continue
        take = _past_take(record)
        if take:
            yield take


def _past_take(record: Any) -> PastTake | None:
    try:
        if record["kind"] != "take" or record["outcome"] != "ok":
            return None
        result: TreeReportJson = record["result"]
        return PastTake(
            job=record["job"],
            repository=record.get("repository", ""),  # a participant's record has none
            seen_bytes=result["pages"]["seen_bytes"],
            stored_bytes=result["pages"]["stored_bytes"],
            store_seconds=result["store_seconds"],
            pause_ratio=_pause_ratio(result),
            gpu_pace=_gpu_seconds_per_byte(result),
            nccl_seconds=_nccl_seconds(result),
            arena_gpus=result["predicted"].get("arena_gpus", 0) if result["predicted"] else 0,
        )
    except (KeyError, TypeError) as error:  # written by a version that recorded less
        log_dropped(error)
        return None


def _pause_ratio(result: TreeReportJson) -> float | None:
    actual = result["pause_seconds"]
    predicted = result["predicted"]
    if actual is None or predicted is None:
        return None
    # The model does not cover the time to copy GPU memory.
    if "held" in result.get("pause_parts_seconds", {}):
        return None
    # If pages were read during the pause, its length depends on the speed of the store.
    if predicted.get("read_in_pause_bytes"):
        return None
    # The recorded prediction was already corrected by earlier takes. Undo that correction.
    modelled = predicted["pause_seconds"] / predicted["rates"]["pause_factor"]
    return float(actual / modelled) if modelled else None


def _gpu_seconds_per_byte(result: TreeReportJson) -> float | None:
    times = result.get("pause_parts_seconds", {})
    nbytes = result["predicted"].get("gpu_bytes") if result["predicted"] else None
    # After a take with --stop, `went` is 0: nothing was copied back.
    if not nbytes or "held" not in times or not times.get("went"):
        return None
    to_host_seconds = times["held"] - times["locked"]
    back_on_gpu_at = times.get("released", times["went"])
    both_ways_seconds = to_host_seconds + back_on_gpu_at - times["shadowed"]
    return float(both_ways_seconds / nbytes)


def _nccl_seconds(result: TreeReportJson) -> float | None:
    times = result.get("pause_parts_seconds", {})
    return float(times["locked"] + times["went"] - times["released"]) if "released" in times else None


def predict_rates(takes: Sequence[PastTake], job: str, repository: str | None, cores: int) -> MeasuredRates:
    """Predict the throughput of the next take of `job` into `repository`, and the factor by which to correct
    its estimated pause.

    :param takes: this node's earlier takes, newest first.
    """
    all_job_takes = [take for take in takes if take.job == job]
    job_takes = [take for take in all_job_takes if not repository or take.repository == repository]
    job_takes = job_takes[:_MEDIAN_TAKES]
    repository_takes = [take for take in takes if take.repository == repository][:_MEDIAN_TAKES]
    pause_ratios = [take.pause_ratio for take in all_job_takes if take.pause_ratio]
    factor = _pause_factor(pause_ratios[:_MEDIAN_TAKES])

    assumed_rate = float(ASSUMED_RATE_OF_CORE * cores)
    rates = MeasuredRates(assumed_rate, "assumed, no large take yet", _stored_share(job_takes), factor)
    rates = _with_gpu_rates(rates, takes, job)
    for sample, source in (
        (job_takes, "earlier takes of this job"),
        (repository_takes, "earlier takes into this repository"),
    ):
        rate = _rate(sample)
        if rate:
            return replace(rates, bytes_per_second=rate, source=source)
    return rates


def _rate(takes: Sequence[PastTake]) -> float | None:
    large_takes = [take for take in takes if take.seen_bytes >= _LEAST_FOR_RATE and take.store_seconds > 0]
    rates = [take.seen_bytes / take.store_seconds for take in large_takes]
    return median(rates) if rates else None


def _stored_share(takes: Sequence[PastTake]) -> float | None:
    shares = [take.stored_bytes / take.seen_bytes for take in takes if take.seen_bytes]
    return median(shares) if shares else None


def _pause_factor(ratios: Sequence[float]) -> float:
    if len(ratios) < _LEAST_FOR_FACTOR:
        return 1.0
    return min(_LARGEST_FACTOR, max(1 / _LARGEST_FACTOR, median(ratios)))


def _with_gpu_rates(rates: MeasuredRates, takes: Sequence[PastTake], job: str) -> MeasuredRates:
    """Add the measured times of GPU copies and of NCCL to `rates`.

    The speed of copying depends on the node, so all jobs' takes count. NCCL's time depends on the job.
    """
    copies = [(take.gpu_pace, take.arena_gpus) for take in takes if take.gpu_pace]
    paces = [pace for pace, arenas in copies if not arenas][:_MEDIAN_TAKES]
    if paces:
        rates = replace(rates, gpu_seconds_per_byte=median(paces))
    # GPUs are copied to their arenas in parallel. Multiplying by their number gives the pace of one GPU.
    paces = [pace * arenas for pace, arenas in copies if arenas][:_MEDIAN_TAKES]
    if paces:
        rates = replace(rates, arena_seconds_per_byte=median(paces))
    nccl = [take.nccl_seconds for take in takes if take.job == job and take.nccl_seconds][:_MEDIAN_TAKES]
    if nccl:
        rates = replace(rates, nccl_seconds=median(nccl))
    return rates
