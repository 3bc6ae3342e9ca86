"""The tensors that a rank keeps besides its weights, whoever owns them: metrics, averages, caches.

A replay skips regions, and so would lose what a region does to such a tensor. The watch finds only objects
that the script or its models lead to. Here all tensors are known: the glue reports those that it makes, and a
search of Python's heap finds the others. No tensor is kept alive.

A region that changes a kept tensor makes its step a stop. This is how each kind of change shows, where a
version is the count of writes that torch keeps for each tensor:

    written by an operator     its version changes
    written through `.data`    the version of that alias changes
    written in inference mode  it has no version, so its checksum is compared around each region
    written by native code     a sample of it differs at a later gate; then it is compared around each region
    replaced                   it is freed in a region, or it has fewer holders afterwards
    made in a region           the search finds a tensor that nothing has reported, and it lasts

The search of Python's heap runs every 256 steps and after each new kind of call. Running regions under a
dispatch mode would see more, but changes which kernels torch chooses.

The 16th step that replaces a kept tensor is a ban, and so is any change of a kept tensor in the optimizer's
step. Native writes are found by samples of 1,024 elements: 16 tensors at each gate, and all in a rescue.
Beyond 1,000 kept tensors, those that were never written are only sampled.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import gc
import sys
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import chain, compress
from types import FrameType
from typing import Any, NamedTuple

import torch

from . import devices, marks

MOST_TENSORS = 100_000
_MOST_ACTIVE = 1000
_SAMPLED_AT_A_GATE = 16
_SAMPLED_AT_ONCE = 1024
_SAMPLE_ELEMENTS = 1024
_MOST_COMPARED = 256
_MOST_COMPARED_BYTES = 64 << 20
_MOST_REPLACEMENTS = 16
"""Each costs a search of the heap."""
_LASTING_STEPS = 16
"""A loader's thread makes tensors too, but its batches don't live so long."""
_PLAIN_CLASSES = frozenset((torch.Tensor, torch.nn.Parameter))
_REPEATED_CALL_SECONDS = 1
"""How long a rescue waits for the end of a call in `repeated_in_replay`, which may hang in a collective."""
_UNSEEN_WRITE = "something writes a kept tensor of shape {} without an operator of torch"
_Sample = tuple[int, int]
"""The number of writes that the hook has seen of a tensor, and a checksum of some of its elements."""


class KeptTensor(weakref.ref):  # type: ignore[type-arg]
    """A weak reference to a kept tensor, with what the hook knows of it. `key` is the tensor's id."""

    __slots__ = ("has_version", "is_result", "key", "may_be_torchs", "reported", "sample", "since")
    key: int
    since: int
    """The step in which it became known."""
    has_version: bool
    reported: bool
    """Whether the glue, a region or the first search has made it known, so that all runs know it alike."""
    is_result: bool
    """Whether a region has returned it."""
    may_be_torchs: bool
    """Whether it may be torch's own scratch memory: a search has found it, and its holders are unchecked."""
    sample: _Sample | None
    """How often the glue had written its storage at the last gate that sampled it, and the checksum."""

    def tensor(self) -> Any:
        tensor = self()
        if tensor is not None:
            tensor._fix_weakref()  # older versions of torch need that for a tensor which only C++ has held
        return tensor


class KeptReading(NamedTuple):
    """The kept tensors before a region: three lists of tensors, each followed by what was read of them."""

    versioned: list[KeptTensor]
    versions: list[int | None]
    compared: list[KeptTensor]
    checksums: list[Any]
    counted: list[KeptTensor]
    holders: list[int]


class Change(NamedTuple):
    what: str
    """Such as "changes a kept tensor of shape [3]"."""


class KeptTensors:
    """Follows the tensors that are neither parameters, optimizer state, buffers nor gradients."""

    def __init__(self) -> None:
        self.step = 1

        # The tensors, and how closely each is followed.
        self._references: dict[int, KeptTensor] = {}
        """All kept tensors, by id."""
        self._active: dict[int, KeptTensor] = {}
        """The tensors whose versions are compared around each region. The others are only sampled."""
        self._suspects: dict[int, KeptTensor] = {}
        """The tensors that something has written without a new version. Their checksums are compared."""
        self._to_sample: deque[KeptTensor] = deque()
        self._found_late: dict[int, int] = {}
        """For each tensor that only a later search has found, the step from which it counts as kept."""

        # The running region.
        self._aliases: list[Any] = []
        """What `.data` has returned in the running region, for tensors that the region must not write."""
        self._written_weights: list[Any] = []
        self._change: Change | None = None
        """The first change of a kept tensor in the running region."""
        self._reading: KeptReading | None = None
        """What `begin_region` has read. None while no region runs."""
        self._in_optimizer = False
        self._thread = threading.get_ident()
        self._repeated_call_lock = threading.RLock()
        """Held during a call that a replay repeats, whose writes are noted only when it ends."""

        # Searches, and findings for the gate.
        self._finding = 0, ""
        """The last step whose gate has found something unexplained, and what."""
        self._in_garbage_collection = False
        self._searched = False
        self._replaced_in: set[int] = set()
        """The steps in which a region has replaced a kept tensor."""
        self.too_many = False
        self.search_due = False
        """Asks the hook to call `search` at the next gate."""
        gc.callbacks.append(self._note_collection)

    @property
    def _in_region(self) -> bool:
        return self._reading is not None

    # --- getting to know tensors --------------------------------------------------------------

    def add(
        self, tensors: Iterable[Any], *, reported: bool = True, is_result: bool = False
    ) -> list[KeptTensor]:
        """Follow these tensors, and return the references to those that are new."""
        added = []
        for tensor in tensors:
            if id(tensor) in self._references:
                continue
            if type(tensor) not in _PLAIN_CLASSES or not marks.is_plain(tensor):
                continue
            kept = KeptTensor(tensor, self._note_freed)
            kept.may_be_torchs = False
            kept.key = id(tensor)
            kept.since = self.step
            kept.sample = None
            kept.has_version = not tensor.is_inference()
            kept.reported = reported
            kept.is_result = is_result
            marks.storage_of(tensor).cw_kept = True
            self._references[kept.key] = kept
            self._active[kept.key] = kept
            added.append(kept)
        return added

    def forget(self, tensors: Iterable[Any]) -> None:
        for key in map(id, tensors):
            self._references.pop(key, None)
            self._active.pop(key, None)
            self._suspects.pop(key, None)
            self._found_late.pop(key, None)
        # No other reference to them may stay: `swap_tensors` refuses a tensor that has one.
        self._to_sample.clear()

    def let_go(self) -> None:
        self._references = {}
        self._suspects = {}
        self._found_late = {}
        self._reading = None
        self._active = {}
        self._written_weights = []
        self._to_sample.clear()

    def search(self, own: Sequence[Any], scratch: Sequence[Any] = ()) -> None:
        """Find the tensors that nothing has reported.

        :param own: the training's state, which is followed in other ways.
        :param scratch: tensors whose values no later step reads.
        """
        # A search that was asked for follows a call that makes tensors, so its finds count at once. A
        # periodic search may find a loader's batches, so its finds count only if they last.
        kept_from = self.step if self.search_due else self.step + _LASTING_STEPS
        is_first = not self._searched
        self._searched = True
        self.search_due = False

        # `gc.freeze` hides objects. Only the first search unfreezes them, since freezing them again also
        # freezes all newer objects.
        must_unfreeze = is_first and gc.get_freeze_count() > 0
        if must_unfreeze:
            gc.unfreeze()
        tensors = _tensors_of_heap()
        if must_unfreeze:
            gc.freeze()
        self.too_many = len(tensors) > MOST_TENSORS + len(own)
        if self.too_many:
            return

        for key in map(id, own):
            self._references.pop(key, None)
            self._active.pop(key, None)
        excluded_ids = set(map(id, chain(own, scratch)))
        added = self.add(
            (tensor for tensor in tensors if id(tensor) not in excluded_ids and _has_memory(tensor)),
            reported=is_first,
        )
        for kept in added:
            kept.may_be_torchs = True
        self._take_samples(added)
        if not is_first:
            self._found_late.update((kept.key, kept_from) for kept in added)

    # --- around a region ----------------------------------------------------------------------

    def begin_region(
        self, inputs: Sequence[Any] = (), *, optimizer: bool = False, backward: bool = False
    ) -> None:
        """Read the kept tensors' versions, checksums and reference counts, for `end_region` to compare.

        :param inputs: the region's arguments, whose checksums are left out in inference mode.
        :param optimizer: the region is an optimizer's step, which may write the weights.
        :param backward: the region is a backward pass.
        """
        active = list(self._active.values())
        # A backward pass frees its graph, which counts as a holder in newer versions of torch.
        counted = [] if backward else [kept for kept in active if kept.may_be_torchs]
        holders = _reference_counts(counted)
        versioned = [kept for kept in active if kept.has_version]
        compared = list(self._suspects.values())
        if torch.is_inference_mode_enabled():  # nothing else can write a tensor without a version
            input_ids = set(map(id, inputs))
            compared += [kept for kept in active if not kept.has_version and kept.key not in input_ids]
        self._change = None
        self._in_optimizer = optimizer
        tensors = [kept.tensor() for kept in compared]
        nbytes = sum(tensor.nbytes for tensor in tensors if _is_comparable(tensor))
        if len(compared) > _MOST_COMPARED or nbytes > _MOST_COMPARED_BYTES:
            self._change = Change(
                "runs while the script keeps more tensors without a version counter than the hook "
                "can check for changes"
            )
            compared = []
        self._reading = KeptReading(
            versioned=versioned,
            versions=_versions(versioned),
            compared=compared,
            checksums=_checksums(compared),
            counted=counted,
            holders=holders,
        )

    def end_region(self) -> Change | None:
        """Return what the region has done to a kept tensor, if anything."""
        reading = self._reading
        self._reading = None
        aliases = self._aliases
        self._aliases = []
        if reading is None:
            return None
        # A replaced tensor is not freed while the script has it too, say for its log.
        for kept, old, new in zip(reading.counted, reading.holders, _reference_counts(reading.counted)):
            if 0 < new < old:
                self._note_replaced(kept)

        changed: list[KeptTensor] = []
        for references, before, after in (
            (reading.versioned, reading.versions, _versions(reading.versioned)),
            (reading.compared, reading.checksums, _checksums(reading.compared)),
        ):
            if before != after:
                rows = zip(references, before, after)
                changed += [kept for kept, old, new in rows if _differ(old, new)]
        for kept in changed:
            tensor = kept.tensor()
            if tensor is None:
                continue
            if kept.may_be_torchs and not _is_held_by_python(tensor):
                self.forget([tensor])
            else:
                kept.may_be_torchs = False
                self._note_written(tensor)
        for alias in aliases:
            if alias._version:  # an alias from `.data` begins at version 0
                self._note_written(alias)
        return self._change

    @contextmanager
    def repeated_in_replay(self, guard: AbstractContextManager[None]) -> Iterator[None]:
        """Let the body, a call within a region that a replay repeats, change kept tensors.

        :param guard: takes the errors of our own code.
        """
        in_region = self._in_region and threading.get_ident() == self._thread
        in_optimizer = self._in_optimizer
        change = None
        paused_reading = None
        # Split the region in three. Only the changes before and after the body count.
        if in_region:
            with guard:
                change = self.end_region()
                self.begin_region()
                paused_reading = self._reading
                self._reading = None
        with self._repeated_call_lock:
            try:
                yield
            finally:
                if in_region:
                    with guard:
                        self._reading = paused_reading
                        self.end_region()  # only so that its writes explain later samples
                        self.begin_region(optimizer=in_optimizer)
                        self._change = change or self._change

    def note_alias(self, tensor: Any, alias: Any) -> None:
        """Note that a region has taken a tensor's `.data`, which has a version of its own."""
        if self._in_region and not alias.is_inference():
            storage = marks.storage_of(tensor)
            is_state = getattr(storage, "cw_role", "") == "state"
            # The optimizer's step is meant to write the state.
            is_watched = not self._in_optimizer if is_state else hasattr(storage, "cw_kept")
            if is_watched:
                self._aliases.append(alias)

    def note_new_data(self, tensor: Any) -> None:
        """Note an assignment to a tensor's `.data`."""
        kept = self._references.get(id(tensor))
        if kept:
            kept.sample = None
        if not self._in_region:
            return
        if kept or marks.role_of(tensor) == "state":
            self._note_written(tensor)

    def weights_written_so_far(self) -> list[Any]:
        """Return what `take_written_weights` would if the running region ended now."""
        aliases = [
            alias for alias in self._aliases.copy() if alias._version and marks.role_of(alias) == "state"
        ]
        return aliases + self._written_weights

    def take_written_weights(self) -> list[Any]:
        """Return the weights and averages that regions have written through `.data` since the last call."""
        written = self._written_weights
        self._written_weights = []
        return written

    def _note_written(self, tensor: Any) -> None:
        note_write(tensor)
        role = marks.role_of(tensor)
        # The journal has the buffers from before the optimizer's step.
        is_journaled = role == "gradient" or (role == "buffer" and not self._in_optimizer)
        if role == "state":
            if not self._in_optimizer:
                self._written_weights.append(tensor)
        elif not is_journaled and self._change is None:
            self._change = Change(f"changes a kept tensor of shape {list(tensor.shape)}")

    def _note_freed(self, kept: KeptTensor) -> None:
        """The callback of the weak references. A tensor that a region frees counts as replaced."""
        if self._references.get(kept.key) is not kept:
            return
        del self._references[kept.key]
        self._active.pop(kept.key, None)
        self._suspects.pop(kept.key, None)
        self._found_late.pop(kept.key, None)
        # What the garbage collector or another thread frees is not the region's doing.
        is_freed_by_region = (
            self._in_region and not self._in_garbage_collection and threading.get_ident() == self._thread
        )
        if is_freed_by_region:
            self._note_replaced(kept)

    def _note_replaced(self, kept: KeptTensor) -> None:
        # What has a sample has outlived a step, and is neither the training's state nor a large result.
        if kept.sample is not None and not kept.is_result:
            self._change = self._change or Change("replaces a kept tensor")
            self._replaced_in.add(self.step)
            self.search_due = True  # for its successor

    def _note_collection(self, phase: str, _: Any) -> None:
        self._in_garbage_collection = phase == "start"

    # --- at the gate --------------------------------------------------------------------------

    def ban(self) -> str:
        """Return why the kept tensors can't be followed, or ""."""
        if self.too_many or len(self._references) > MOST_TENSORS:
            return f"the script keeps more than {MOST_TENSORS} tensors"
        if len(self._replaced_in) >= _MOST_REPLACEMENTS:
            return "calls of the model replace tensors that the script keeps, again and again"
        return ""

    def unexplained(self) -> str:
        """Compare some samples. Return what has happened unseen in an earlier step, or ""."""
        self._take_samples(self._take_next_to_sample())
        if not self._finding_of_step():
            self._finding = self.step, self._made_unseen()
            for key, step in list(self._found_late.items()):
                if step <= self.step:
                    self._found_late.pop(key, None)
        return self._finding_of_step()

    def unexplained_for_rescue(self) -> str:
        """Do as `unexplained` with all samples, from another thread. Change nothing: the script may still
        run.

        A finding of this step's gate is reported again. The gate has made only this step a stop, which lies
        after the target, but the write may have happened in a step that the replay would skip.
        """
        is_locked = self._repeated_call_lock.acquire(timeout=_REPEATED_CALL_SECONDS)
        try:
            earlier_samples = {kept.key: kept.sample for kept in list(self._references.values())}
            references = [
                kept
                for kept in map(self._references.get, earlier_samples)
                if kept and earlier_samples[kept.key]
            ]
            for kept, sample, shape in self._samples(references):
                # An assignment to `.data` drops the sample.
                if kept.sample and _differs_unseen(earlier_samples[kept.key], sample):
                    return _UNSEEN_WRITE.format(shape)
        finally:
            if is_locked:
                self._repeated_call_lock.release()
        return self._made_unseen() or self._finding_of_step()

    def _finding_of_step(self) -> str:
        step, finding = self._finding
        return finding if step == self.step else ""

    def _made_unseen(self) -> str:
        """Describe a lasting tensor that only a search has found; "" if there is none."""
        due_keys = [key for key, step in list(self._found_late.items()) if step <= self.step]
        tensors = [kept.tensor() for kept in map(self._references.get, due_keys) if kept]
        for tensor in filter(_is_comparable, tensors):
            return f"a call of the model, or a thread, has made a kept tensor of shape {list(tensor.shape)}"
        return ""

    def renew_samples(self) -> None:
        """Sample all tensors anew. Call this after skipped steps, in which nothing was sampled."""
        for kept in list(self._references.values()):
            kept.sample = None
            self._active[kept.key] = kept
        self._take_samples(list(self._active.values()))

    def lasting(self) -> list[Any]:
        """Return the tensors that every run has alike after the same step."""
        references = (
            kept for kept in list(self._references.values()) if kept.reported and kept.since < self.step
        )
        return list(filter(_is_comparable, map(KeptTensor.tensor, references)))

    def _take_next_to_sample(self) -> list[KeptTensor]:
        """Return the tensors that have just outlived a step, and a few others in turn."""
        active = list(self._active.values())
        new = [kept for kept in active if kept.since == self.step - 1]
        if len(active) > _MOST_ACTIVE:
            self._deactivate_unwritten(active)
        if not self._to_sample:
            self._to_sample.extend(
                kept for kept in list(self._references.values()) if kept.since < self.step - 1
            )
        count = min(len(self._to_sample), _SAMPLED_AT_A_GATE)
        return new + [self._to_sample.popleft() for _ in range(count)]

    def _deactivate_unwritten(self, active: Sequence[KeptTensor]) -> None:
        """Leave tensors that were never written to their samples: a data set must not slow every region."""
        for kept in active:
            if kept.sample is None:
                continue
            writes, _ = kept.sample
            if not writes:
                self._active.pop(kept.key, None)

    def _take_samples(self, references: Sequence[KeptTensor]) -> None:
        """Renew the samples. A tensor that has changed without a known write is this step's finding."""
        for kept, sample, shape in self._samples(references):
            if _differs_unseen(kept.sample, sample):
                # First, so that a rescue has either the finding or the earlier sample.
                self._finding = self.step, self._finding_of_step() or _UNSEEN_WRITE.format(shape)
                self._suspects[kept.key] = kept
            kept.sample = sample

    def _samples(
        self, references: Sequence[KeptTensor]
    ) -> Iterator[tuple[KeptTensor, _Sample | None, list[int]]]:
        """Yield each tensor that is no suspect, with its present sample and its shape."""
        for start in range(0, len(references), _SAMPLED_AT_ONCE):
            pairs = []
            for kept in references[start : start + _SAMPLED_AT_ONCE]:
                if kept.key in self._suspects:
                    continue
                tensor = kept.tensor()
                if _is_comparable(tensor):
                    pairs.append((kept, tensor))
                else:
                    yield kept, None, []
            parts = devices.samples([tensor for _, tensor in pairs], _SAMPLE_ELEMENTS)
            for (kept, tensor), sampled_bytes in zip(pairs, parts):
                # The count is read after the data, so it includes each write that the data shows.
                writes = getattr(marks.storage_of(tensor), "cw_writes", 0)
                yield kept, (writes, zlib.crc32(sampled_bytes)), list(tensor.shape)


def _differs_unseen(old: _Sample | None, new: _Sample | None) -> bool:
    """Tell whether a tensor's values have changed between two samples, though the hook saw no write."""
    if old is None or new is None:
        return False
    old_writes, old_checksum = old
    new_writes, new_checksum = new
    return old_writes == new_writes and old_checksum != new_checksum


def note_write(tensor: Any) -> None:
    """Note a write that the hook has seen, so that the next sample may differ."""
    storage = marks.storage_of(tensor)
    storage.cw_writes = getattr(storage, "cw_writes", 0) + 1


def _tensors_of_heap() -> list[Any]:
    """Return the plain tensors among all of Python's objects.

    The three stages run without Python code, so no other thread runs while all objects are held. That would
    break a tuple which the thread is still building (https://bugs.python.org/issue15108).
    """
    objects: list[Any] = []
    # Each stage is a lazy iterator of C functions, and the last line runs them all. They stand for:
    #     objects.extend(gc.get_objects())
    #     tensors = [candidate for candidate in objects if type(candidate) in _PLAIN_CLASSES]
    #     objects.clear()
    collect: Iterator[Any] = filter(None, map(objects.extend, map(gc.get_objects, [None])))
    select = compress(objects, map(_PLAIN_CLASSES.__contains__, map(type, objects)))
    # The list holds itself, and would keep every object alive until the next collection.
    release: Iterator[Any] = filter(None, map(list.clear, [objects]))
    return list(chain(collect, select, release))


def _is_held_by_python(tensor: Any) -> bool:
    """Tell whether a Python object other than a frame refers to a tensor.

    torch's own scratch memory, such as DDP's buckets, has no such holder. It is on Python's heap only because
    a hook has once seen it.
    """
    return any(not isinstance(holder, FrameType) for holder in gc.get_referrers(tensor))


def _has_memory(tensor: Any) -> bool:
    """Tell whether a tensor has bytes now. FSDP frees those of its gathered parameters between steps."""
    return marks.is_plain(tensor) and marks.storage_of(tensor).nbytes() > 0


def _is_comparable(tensor: Any) -> bool:
    """Tell whether a tensor's bytes can be read, are this process's own, and are known to a replay."""
    if tensor is None or not tensor.numel():
        return False
    if marks.level_of(tensor) != marks.CLEAN or not _has_memory(tensor):
        return False
    storage = marks.storage_of(tensor)
    if tensor.is_cpu:
        if storage.is_shared():  # another process may write it
            return False
        return not (torch.cuda.is_initialized() and tensor.is_pinned())  # a GPU may write pinned memory
    return bool(storage.resizable())  # other memory of a GPU is a library's, which may have unmapped it


def _versions(references: Sequence[KeptTensor]) -> list[int | None]:
    return [None if tensor is None else tensor._version for tensor in map(KeptTensor.tensor, references)]


def _reference_counts(references: Sequence[KeptTensor]) -> list[int]:
    """Return the reference count of each tensor, or 0 if it is freed."""
    return [0 if tensor is None else sys.getrefcount(tensor) for tensor in map(KeptTensor.tensor, references)]


def _checksums(references: Sequence[KeptTensor]) -> list[Any]:
    tensors = map(KeptTensor.tensor, references)
    return [devices.checksum_of(tensor) if _is_comparable(tensor) else None for tensor in tensors]


def _differ(old: Any, new: Any) -> bool:
    return old is not None and new is not None and old != new
