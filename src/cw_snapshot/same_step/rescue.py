"""The rescue: after a rank's death, gets the journals and weights out of a surviving rank.

It runs in the control socket's thread, since the training thread may hang in a collective. It stops the
training by taking the lock `hook.update`, which each change of the weights needs, and never releasing it.

A rank has two journals: `own`, and `mirrored`, its copy of a peer's. `write_journals` can report three kinds
of trouble, each as a reason or "":

    unusable        the weights in this process can't be used, so the rank is no donor
    why_distrusted  the mirror's versions of this rank can't be used either
    _unexplained    a kept tensor has changed unseen, so the rank's steps can't be skipped

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import json
import os
import pickle
import struct
import zlib
from typing import IO, TYPE_CHECKING

from .journal import StepRecord
from .plan import RescueReport
from .state import devices
from .state.training_state import offsets_trailer

if TYPE_CHECKING:
    from .hook import RankHook

_CHECKSUM_MAGIC = b"cw-crc32"
_CHECKSUM = struct.Struct("<8sI")
"""Follows a journal's pickle, since a replay installs buffers from it.

The older release a357bd17 writes and reads no checksum, so a file without the magic is accepted unchecked.
"""
_TRAILER_LENGTH_BYTES = 8
_UPDATE_SECONDS = 30
_MIRRORED_UPDATE_SECONDS = 1
"""The wait for the lock in a job with the mirror.

It is short: a sharded optimizer may hold the lock while it waits for the dead rank, and no donor is needed.
"""


class RankRescue:
    """Stops a surviving rank, and writes what a replay needs of it.

    Invariant: once `write_journals` has begun, the script never changes the rank's weights again.

    Both methods can be called again, as a recovery can be.
    """

    def __init__(self, hook: RankHook) -> None:
        self._hook = hook
        self.stopped = False
        self._unexplained = ""
        """What has happened to a kept tensor in some step that no gate has noticed."""
        self._steps_finished = 0
        """1 if we have finished the step that the rank was in."""

    @property
    def _last_finished_step(self) -> int:
        return self._hook.log.step - 1 + self._steps_finished

    def write_journals(self, own: IO[bytes], mirrored: IO[bytes]) -> RescueReport:
        """Stop the rank, which must have a gate, and write its journal and the one that it mirrors."""
        hook = self._hook
        log = self._hook.log
        gate = self._hook.gate
        assert gate is not None
        if hook.mirror:
            hook.mirror.stop()

        unusable, why_distrusted = self._stop_training()
        unusable = unusable or self._why_spoiled()
        # Check the kept tensors only if a replay could use this rank's state: its versions if the job has the
        # mirror, and otherwise its weights.
        is_ruled_out = why_distrusted if hook.mirror else unusable
        if not is_ruled_out and not self._unexplained:
            with devices.own_streams(hook.state.parameters, hook.state.written):
                self._unexplained = hook.kept.unexplained_for_rescue()

        # Read this before the journals. Otherwise the training thread could add a record and reach the gate
        # in between, and we would report a rank at the gate without that record.
        at_gate = hook.pending_update is not None
        report = RescueReport(
            world=gate.world,
            step=self._last_finished_step,
            at_gate=at_gate,
            unusable=unusable,
            no_target=hook.state.why_no_target,
            own=gate.own.summary(),
            mirrored=gate.mirrored.summary(),
        )
        if self._unexplained:  # another donor would not help: this rank's own replay would lack that write
            report["own"]["stops"] += [(report["step"] + ahead, self._unexplained) for ahead in (0, 1)]
        if why_distrusted and hook.mirror:  # its versions are no better than its living state
            report["own"]["stops"].append((report["step"] + 1, why_distrusted))
        interrupted = StepRecord(
            stops=[], fingerprints=[], notes=pickle.dumps(hook.regions.notes_so_far()), buffers=[]
        )
        _write_journal({log.step: interrupted, **gate.own.records}, own)
        _write_journal(gate.mirrored.records.copy(), mirrored)
        return report

    def write_tensors(self, step: int, file: IO[bytes]) -> None:
        """Write the weights and optimizer states after `step`, and then the offset of each parameter.

        :raises ValueError: the rank does not have that state.
        """
        hook = self._hook
        is_stopped_in_step = self.stopped and hook.log.step == step
        if is_stopped_in_step and hook.pending_update:  # at the gate it has all gradients, and needs no peer
            update = hook.pending_update
            hook.pending_update = None
            update()
            self._steps_finished = 1
        has_finished_step = self.stopped and self._last_finished_step == step
        if not has_finished_step or hook.log.unusable:
            raise ValueError(hook.log.unusable or f"the rank does not have the state after step {step}")
        size = hook.state.tensor_bytes()
        try:
            os.posix_fallocate(file.fileno(), 0, max(size, 1))  # fail now, not after minutes of writing
        except OSError as error:
            raise ValueError(
                f"the state directory has no room for {size >> 20} MiB: {error.strerror}"
            ) from None
        offsets = hook.state.save(file)
        why = self._why_spoiled()  # the script's thread may still run
        if why:
            raise ValueError(why)
        file.write(offsets_trailer(offsets))
        file.truncate()  # the agent has allocated the size from before the step was finished

    def _stop_training(self) -> tuple[str, str]:
        """Take the lock for good. Return why the weights can't be used, and why the versions can't, or ""."""
        hook = self._hook
        # A rank in a replay may hold the lock while it waits for a peer, so don't try to take it.
        if hook.replay and hook.replay.phase != "waiting":
            why = "the rank's last replay is not proven yet"
            return why, why
        if not self.stopped:
            seconds = _MIRRORED_UPDATE_SECONDS if hook.mirror else _UPDATE_SECONDS
            self.stopped = hook.update.acquire(timeout=seconds)
        if not self.stopped:
            return "the rank hangs in the optimizer's step", hook.ban
        return hook.ban or hook.log.unusable, hook.ban

    def _why_spoiled(self) -> str:
        """Return why the weights may no longer be those after the last step, or ""."""
        hook = self._hook
        if hook.state.replaced(only_saved=True):
            return "the script has replaced the `.data` of a parameter"
        if hook.regions.has_spoiled_weights():
            return "the interrupted call changes weights that no earlier call has changed"
        if hook.glue.exported.lends_weights():
            return "the script has a NumPy array that shares its memory with the weights"
        return hook.log.unusable


def _write_journal(records: dict[int, StepRecord], file: IO[bytes]) -> None:
    pickled = pickle.dumps(records)
    file.write(pickled)
    file.write(_CHECKSUM.pack(_CHECKSUM_MAGIC, zlib.crc32(pickled)))


def read_journal(file: IO[bytes]) -> dict[int, StepRecord]:
    """Return the records in a file of `write_journals`. A damaged one may raise almost anything."""
    file.seek(0)
    contents = memoryview(file.read())
    magic, checksum = _CHECKSUM.unpack(contents[-_CHECKSUM.size :])
    if magic == _CHECKSUM_MAGIC and checksum != zlib.crc32(contents[: -_CHECKSUM.size]):
        raise ValueError("its checksum is wrong")
    return dict(pickle.loads(contents))  # noqa: S301 - written by a rank of this job


def read_offsets(file: IO[bytes]) -> list[int]:
    """Return where each parameter is in a file of `write_tensors`."""
    end = file.seek(-_TRAILER_LENGTH_BYTES, os.SEEK_END)
    length = int.from_bytes(file.read(), "little")
    try:
        file.seek(end - length)
        return list(json.loads(file.read(length)))
    except (ValueError, OSError, OverflowError):
        raise ValueError("their file is damaged") from None
