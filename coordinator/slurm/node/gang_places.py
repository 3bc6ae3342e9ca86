"""Where the steps on this node are in their gangs. Their wrappers know only the ranks that Slurm gives.

A task's rank in its gang is the number of its tree. The agent needs that without the cluster's store, and
after its own restart, so each member's slurmstepd has a file in the state directory.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import WrappedTask
from cw_snapshot.coordinator.records.directory import make_private_dir, read_typed, write_json
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.slurm.record_parts import numbers_in
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.slurm_tasks import served_by


@dataclass(frozen=True, slots=True)
class GangPlace:
    gang: str = ""
    """Its name; empty for a step that is in none."""
    first_rank: int = 0
    size: int = 0
    """The gang's number of tasks."""


def _path(settings: Settings, daemon: int) -> Path:
    key = process_key(daemon, procfs.read_stat(daemon).starttime)
    return settings.state_dir / "slurm-gangs" / f"{key}-{procfs.boot_id()}"


def read(settings: Settings, daemon: int) -> GangPlace:
    with dropping(procfs.ProcessGoneError):
        return read_typed(_path(settings, daemon), GangPlace) or GangPlace()
    return GangPlace()


def forget(settings: Settings, daemon: int) -> None:
    with dropping(procfs.ProcessGoneError):
        _path(settings, daemon).unlink(missing_ok=True)


def place_of(step: str, task: WrappedTask) -> tuple[int, GangPlace, int]:
    """Return the slurmstepd of a surveyed task, the place of its step, and its rank in that step.

    :param step: the name under which it was surveyed.
    :raises ProcessGoneError: it has ended.
    """
    facts = local_tasks.read(task["pid"])
    daemon = next(filter(served_by, procfs.ancestors(task["pid"])), 0)
    if not (facts and daemon and procfs.is_running(task["pid"], task["starttime"])):
        raise procfs.ProcessGoneError(pid=task["pid"])
    is_gang = len(numbers_in(step)) > 1
    place = GangPlace(step, task["rank"] - facts.rank, task["size"]) if is_gang else GangPlace()
    return daemon, place, facts.rank


def write(settings: Settings, daemon: int, place: GangPlace) -> None:
    """Record a step's place, and delete those of the steps that have ended."""
    if not place.gang:
        forget(settings, daemon)
    elif read(settings, daemon) != place:
        path = _path(settings, daemon)
        for other in make_private_dir(path.parent).glob("[0-9]*"):
            pid, starttime, boot = other.name.split("-", 2)
            if boot != procfs.boot_id() or not procfs.is_running(int(pid), int(starttime)):
                other.unlink(missing_ok=True)
        write_json(path, asdict(place), durable=False)
