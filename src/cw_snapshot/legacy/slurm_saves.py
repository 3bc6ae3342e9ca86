"""A policy runner of release c2abaf65 saves Slurm's jobs itself, and records only one word about that."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveStage, SaveState, StopNotice

_STAGES = {"": SaveStage.ASKED, "saving": SaveStage.SAVING, "saved": SaveStage.SAVING}


def state_of_runners_save(notice: StopNotice, word: str) -> SaveState:
    """Return the state that `SlurmJobRecord.save` stands for. A saved job holds its signal until requeued."""
    return SaveState(notice, _STAGES.get(word, SaveStage.UNSAVED))
