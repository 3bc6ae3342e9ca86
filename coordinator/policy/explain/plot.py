"""Plots the time that jobs lose against the interval between their takes. Needs matplotlib, which
`cw-snapshot[plot]` installs.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.host.trusted_paths import refuse_foreign_links
from cw_snapshot.coordinator.policy.schedule.interval import daly_interval, lost_fractions
from cw_snapshot.errors import CwError, ExitCode, UsageError

_POINTS = 60
_SHORTEST = 60.0
_LONGEST = 24 * 3600.0


class NoMatplotlibError(CwError):
    """A plot needs matplotlib, which is not installed.

    Fix: pip install 'cw-snapshot[plot]'; `policy explain` prints the same numbers as a table.
    """

    code = "no-matplotlib"
    exit_code = ExitCode.USAGE


def plot(target: Path, jobs: dict[str, tuple[float, float]]) -> None:
    """Plot the fraction of each job's time that is lost to pauses and repeated work, against the interval
    between takes.

    :param target: the image file to write. Its suffix selects the format: png, svg, pdf.
    :param jobs: by job id, the pause of a take and the mean time between failures, in seconds.
    :raises NoMatplotlibError: matplotlib is not installed.
    """
    try:
        from matplotlib import rcParams
        from matplotlib.figure import Figure
    except ImportError as error:
        raise NoMatplotlibError() from error
    rcParams["svg.fonttype"] = "none"  # text as text, not as curves
    figure = Figure(figsize=(8, 5), layout="constrained")
    axes = figure.add_subplot()
    # Space the points evenly on the logarithmic axis.
    ratio = (_LONGEST / _SHORTEST) ** (1 / (_POINTS - 1))
    intervals = [_SHORTEST * ratio**step for step in range(_POINTS)]
    for job, (pause, mtbf) in jobs.items():
        curves = axes.plot(
            [seconds / 60 for seconds in intervals],
            [100 * sum(lost_fractions(seconds, pause, mtbf)) for seconds in intervals],
            label=f"{job}: pause {pause:.3g} s, a failure in {mtbf / 3600:.0f} h",
        )
        best_interval = daly_interval(pause, mtbf)
        axes.axvline(best_interval / 60, color=curves[0].get_color(), linestyle=":")
    axes.set(xscale="log", yscale="log", xlabel="minutes between two snapshots")
    axes.set_ylabel("% of the time lost to pauses and to repeated work")
    axes.legend()
    axes.grid(visible=True, which="both", alpha=0.3)
    refuse_foreign_links(target)
    try:
        figure.savefig(target)
    except (OSError, ValueError) as error:
        raise UsageError(what=f"{target} can't be written: {error}") from error
