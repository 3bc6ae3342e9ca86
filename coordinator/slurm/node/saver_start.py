"""Starts the process that saves a step (`saver.py`), for a task that holds its signal or for the runner."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.programs import run_program
from cw_snapshot.coordinator.protocol.messages import slurm as slurm_messages
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.saves import SAVER, save_hold
from cw_snapshot.coordinator.slurm.node.caller import CallingTask

_REST_SECONDS = 1.0
"""The time between one saver's end and the next one's start."""
_lock = runtime.new_lock()
_saving: set[tuple[int, str]] = set()
"""The job and step of each saver that this agent has started, and that still runs."""


def keep_saver(caller: CallingTask, record: SlurmJobRecord, documents: SlurmDocuments) -> None:
    """Start a saver for the caller's step if it needs one. Only rank 0 does, so that a step has one."""
    step = caller.step.step
    save = record.saves.get(step)
    if caller.facts.rank or save is None or record.running_step(step) is None:
        return
    waits_for_runner = save.awaits_hooks and save.state.at_time(runtime.time()).is_open
    if waits_for_runner or record.save == "failed" or has_saver(record.number, step):
        return
    if documents.store.holder(save_hold(record.number, step)) is None:
        start_saver("", caller.settings, {"number": record.number, "step": step, "uid": record.uid})


def has_saver(number: int, step: str) -> bool:
    """Return whether this agent runs a saver for the step, which may still be starting."""
    return (number, step) in _saving


def start_saver(_node: str, settings: Settings, question: slurm_messages.SlurmSaveQuestion) -> NoAnswer:
    """Start a step's saver, unless this agent runs one. Don't wait for it."""
    key = (question["number"], question["step"])

    def run() -> None:
        try:
            run_program(SAVER, [*key, question["uid"]], settings)
            runtime.sleep(_REST_SECONDS)
        finally:
            _saving.discard(key)

    with _lock:
        if key not in _saving:
            _saving.add(key)
            runtime.start_thread(run, name="saver")
    return {}
