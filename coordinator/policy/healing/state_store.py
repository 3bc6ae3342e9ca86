"""Saves and loads each job's history of automatic recoveries and migrations, in the state directory. Format:
docs/internals/policy.md.
"""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from pydantic import TypeAdapter

from cw_snapshot.coordinator.policy.healing.decisions import HealingState
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.state import StateDamagedError, make_private_dir, read_json, write_json

SCHEMA = "cw-snapshot/policy-healing/1"


class HealingStateStore:
    """The files, one for each job, that hold its history of automatic recoveries and migrations.

    :param boot: the kernel's current boot id. The files hold monotonic times, which a reboot resets, so those
        from another boot are converted with the help of the wall clock.
    """

    def __init__(self, state_dir: Path, boot: str) -> None:
        self._folder = state_dir / "policy" / "healing"
        self._boot = boot

    def names(self) -> list[str]:
        return sorted(path.stem for path in self._folder.glob("*.json"))

    def load(self, job: str, now: Instant) -> HealingState:
        """Load a job's history of automatic recoveries and migrations. It is empty if the job has no file.

        :raises StateDamagedError: the document is unreadable.
        """
        path = self._folder / f"{job}.json"
        if (document := read_json(path)) is None:
            return HealingState()
        try:
            if document["schema"] != SCHEMA:
                raise ValueError(f"its schema is {document['schema']}")
            state = TypeAdapter(HealingState).validate_python(document["chart"])
            if document["boot"] == self._boot:
                return state
            return state.shifted(min(now.ticks, now.ticks_at(document["wall"])) - document["ticks"])
        except (KeyError, TypeError, ValueError) as error:
            raise StateDamagedError(path=path, why=str(error)) from error

    def save(self, job: str, state: HealingState, now: Instant) -> None:
        document = {"schema": SCHEMA, "boot": self._boot, **now._asdict(), "chart": asdict(state)}
        write_json(make_private_dir(self._folder) / f"{job}.json", document)
