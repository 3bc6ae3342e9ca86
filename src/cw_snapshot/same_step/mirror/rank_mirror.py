"""Makes the versions of a rank's state, which the node's agent sends on (docs/internals/mirror.md).

A version is the rank's whole state after one step. The rank writes it into one of two slots in shared memory,
and sends the slot's number on a socket, the channel. The agent answers with the version's stamp once a second
node has a copy.

Invariant: a slot is overwritten only after all ranks have voted that a version in their other slot is on a
second node. So one version is always whole everywhere. Nothing here waits for an agent, and no error here
reaches the script.

A stamp names a version's rank and step. A version goes through these stages:

1. Before each optimizer step, every rank votes on whether its newest version is acknowledged (`vote`).
2. If all are ready, `end_step` copies the updated state into a slot, stamps the slot and announces it.
3. The agent acknowledges the version. Once the next vote shows that for all ranks, the version is *safe*.

The rank starts without slots. `status` tells the agent the size that it needs, and the agent then has it
`attach`. A rescue, which saves a survivor's state after another rank's death, calls `stop`.
"""

from __future__ import annotations

import mmap
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

from ..answers import HookMirrorStatus
from ..gate.step_gate import NOT_READY
from ..plan import UNWATCHED_STEPS
from ..slot import STAMP_BYTES, VersionStamp, parse_stamp
from ..state import devices
from ..state.training_state import TrainingState
from .mapped_slot import MappedSlot, bytes_needed

MIRROR_VARIABLE = "CWSNAP_MIRROR"
_SPARE_BYTES = 1 << 16
"""For counters whose pickles grow."""
_RECENT = 8
"""The number of versions that the reported costs are taken from."""
_STOP_SECONDS = 2
"""How long a rescue waits for a version that is being made."""


def is_wanted() -> bool:
    return os.environ.get(MIRROR_VARIABLE) == "1"


class RankMirror:
    """The main thread votes and saves. The control socket's thread attaches, detaches and stops."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._lock = threading.RLock()

        # From the agent, while the mirror is attached.
        self._slots: list[MappedSlot] = []
        self._channel: socket.socket | None = None

        # Making versions.
        self._versions: list[VersionStamp | None] = [None, None]
        """The version that this process has put into each slot. The slot itself gets that stamp only once
        the copy has ended (`_finish`).
        """
        self._acknowledged: deque[VersionStamp | None] = deque(maxlen=2)
        self._copy_thread: threading.Thread | None = None
        """Stamps a slot once its copy from a GPU has ended."""
        self._stopped = False

        # What `status` reports.
        self._error = ""
        self._slot_bytes = 0
        """The size that each slot must have; 0 until the state has been measured."""
        self._safe_step = 0
        """The step of the newest safe version; 0 if there is none."""
        self._saved_steps: deque[int] = deque(maxlen=_RECENT)
        self._stalls: deque[float] = deque(maxlen=_RECENT)
        """The seconds for which each recent version has held up the training."""
        os.register_at_fork(after_in_child=self._close_in_child)

    def attach(self, channel: int, slots: Sequence[int]) -> None:
        """Begin to use the agent's channel and two slots. The caller closes these descriptors.

        :raises ValueError: the slots are too small.
        """
        with ExitStack() as on_failure:
            # Without the lock: mapping and pinning take seconds, and the main thread must not wait.
            mapped_slots = []
            for descriptor in slots:
                mapped_slots.append(MappedSlot(descriptor, devices.gpu_of(self._state.parameters)))
                on_failure.callback(mapped_slots[-1].close)
            has_both_slots = len(mapped_slots) == len(self._versions)
            if not (has_both_slots and 0 < self._slot_bytes <= min(slot.size for slot in mapped_slots)):
                raise ValueError(f"the mirror needs two slots of {self._slot_bytes} bytes")
            self.detach()
            with self._lock:
                self._channel = socket.socket(fileno=os.dup(channel))
                self._channel.setblocking(False)  # whatever default timeout the script has set
                self._slots = mapped_slots
                on_failure.pop_all()
                self._adopt_slots()

    def _adopt_slots(self) -> None:
        """Keep the versions that this process has made, and have the agent acknowledge them again."""
        for slot_number, slot in enumerate(self._slots):
            if slot.stamp != self._versions[slot_number]:
                slot.set_stamp(None)
                self._versions[slot_number] = None
        if not any(stamp and stamp.step == self._safe_step for stamp in self._versions):
            self._safe_step = 0
        oldest_first = sorted((stamp.step, index) for index, stamp in enumerate(self._versions) if stamp)
        for _, slot_number in oldest_first:
            self._announce(slot_number)

    def detach(self) -> None:
        """Give up the slots and the channel, which a snapshot must not have. The versions stay valid."""
        with self._lock:
            self._await_copy()
            slots = self._slots
            self._slots = []
            self._acknowledged.clear()
            if self._channel:
                self._channel.close()
            self._channel = None
        for slot in slots:
            slot.close()

    def stop(self) -> None:
        """Make no more versions, so that a recovery can choose among those that exist.

        A GPU's copy may be queued behind a collective with the dead rank. Its slot then never gets a stamp.
        """
        self._stopped = True
        if self._lock.acquire(timeout=_STOP_SECONDS):  # only to wait for a `_save` under way
            self._lock.release()
            self._await_copy(_STOP_SECONDS)

    def vote(self) -> int:
        """Return the step of the newest version if that is on a second node, 0 if there is no version, and
        otherwise `NOT_READY`. This waits for a GPU's copy, as the update after the vote must.
        """
        if self._copy_thread and self._copy_thread.is_alive():
            started_at = time.perf_counter()
            self._await_copy()
            self._stalls[-1] += time.perf_counter() - started_at
        with self._lock:
            self._read_channel()
            newest = max(filter(None, self._versions), key=lambda stamp: stamp.step, default=None)
            if self._stopped or not self._slots:
                return NOT_READY
            if not newest:
                return 0
            return newest.step if newest in self._acknowledged else NOT_READY

    def end_step(self, stamp: VersionStamp, vote: int, *, overlap: bool) -> None:
        """Make the version with this stamp, unless a rank was not ready. Call this right after the update.

        :param vote: the lowest vote of all ranks: `NOT_READY`, or the step of the safe version (0 if none).
        :param overlap: whether a GPU may copy behind the next forward pass.
        """
        try:
            if vote != NOT_READY:
                self._save(stamp, vote, overlap=overlap)
            elif not self._slot_bytes and stamp.step >= UNWATCHED_STEPS:
                self._request_slot_size(bytes_needed(self._state.saved_entries()))
        except Exception as error:
            self._error = f"its state can't be mirrored: {str(error) or type(error).__name__}"
            self.detach()

    def status(self, step: int, last_unskippable: tuple[int, str]) -> HookMirrorStatus:
        """Return what `ps` says of the mirror after `step`.

        :param last_unskippable: the newest step that a recovery can't skip, and why. Only later versions
            are of use.
        """
        steps = list(self._saved_steps)
        # How many steps would a death have cost? A recovery uses version A until the next version B is safe,
        # and B is known to be safe when C is made. So count the steps between A and C.
        recomputed_steps = [later - 1 - earlier for earlier, later in zip(steps, steps[2:])]
        problem = self._problem(*last_unskippable)
        return {
            "attached": bool(self._slots),
            "slot_bytes": self._slot_bytes,
            "step": self._safe_step,
            "every": max((later - earlier for earlier, later in zip(steps, steps[1:])), default=0),
            "most_again": max([step - self._safe_step, *recomputed_steps]) if self._safe_step else 0,
            "stall_s": max(self._stalls.copy(), default=0.0),
            "pinned": any(slot.is_pinned for slot in self._slots),
            "problem": problem,
        }

    def _problem(self, unskippable_step: int, why: str) -> str:
        """Return why a recovery could not use the mirror now, or ""."""
        error = self._error  # read once, since the main thread may clear it
        if error:
            return error
        if not self._safe_step:
            return "no version of its state is on a second node yet"
        if self._safe_step <= unskippable_step:
            return f"no version is newer than step {unskippable_step}, which can't be skipped: {why}"
        return ""

    def _slot_to_overwrite(self, safe_step: int) -> int:
        """Choose the slot for a new version. The other keeps the safe version, or else the newest."""
        steps = [stamp.step if stamp else -1 for stamp in self._versions]
        slot_to_keep = steps.index(safe_step if safe_step in steps else max(steps))
        return 1 - slot_to_keep

    def _save(self, stamp: VersionStamp, safe_step: int, *, overlap: bool) -> None:
        started_at = time.perf_counter()
        with self._lock:
            if self._stopped or not self._slots:
                return
            self._safe_step = safe_step
            entries = self._state.saved_entries()
            needed_bytes = bytes_needed(entries)
            if needed_bytes > min(slot.size for slot in self._slots):
                self._request_slot_size(needed_bytes)
                self.detach()
                return

            slot_number = self._slot_to_overwrite(safe_step)
            self._versions[slot_number] = None
            tensors = [tensor for entry in entries for tensor in entry.tensors]
            with devices.copying(tensors) as copy_events:
                self._slots[slot_number].fill(entries)
            self._versions[slot_number] = stamp
            self._state.copied = copy_events
            if copy_events and overlap:
                self._copy_thread = threading.Thread(
                    target=self._finish,
                    args=[slot_number, stamp, copy_events, tensors],
                    name="cw-mirror",
                    daemon=True,
                )
                self._copy_thread.start()
            else:
                self._finish(slot_number, stamp, copy_events, tensors)
        self._error = ""
        self._saved_steps.append(stamp.step)
        self._stalls.append(time.perf_counter() - started_at)

    def _finish(
        self, slot_number: int, stamp: VersionStamp, copy_events: Sequence[Any], _tensors: Sequence[Any]
    ) -> None:
        """Wait for the copies from the GPUs, then stamp the slot and tell the agent.

        :param _tensors: are kept until the copy ends, or the script's stream could reuse their memory.
        """
        for event in copy_events:
            event.synchronize()
        self._slots[slot_number].set_stamp(stamp)
        self._announce(slot_number)

    def _await_copy(self, seconds: float | None = None) -> None:
        if self._copy_thread:
            self._copy_thread.join(seconds)

    def _request_slot_size(self, needed_bytes: int) -> None:
        """Set the size of the slots that `status` asks the agent for."""
        pages = (needed_bytes + _SPARE_BYTES + mmap.PAGESIZE - 1) // mmap.PAGESIZE
        self._slot_bytes = pages * mmap.PAGESIZE

    def _announce(self, slot_number: int) -> None:
        if self._channel:
            with suppress(OSError):  # the next vote finds that the agent is gone
                self._channel.send(bytes([slot_number]), socket.MSG_NOSIGNAL)

    def _read_channel(self) -> None:
        """Collect the agent's acknowledgements without waiting. Detach if the agent is gone."""
        while self._channel:
            try:
                message = self._channel.recv(STAMP_BYTES)
            except BlockingIOError:
                return
            except OSError:
                message = b""
            if message:
                self._acknowledged.append(parse_stamp(message))
            else:
                self.detach()

    def _close_in_child(self) -> None:
        """Close a forked child's copy of the channel, which would hide that the rank detaches.

        The slots are not mapped in a child.
        """
        if self._channel:
            self._channel.close()
        self._channel = None
        self._slots = []
