"""Filling packs with compressed chunks, and uploading the full ones.

Each *lane* has its own open pack, so that chunks that will be read together are stored together: there is one
lane per rank and one for small files. A full pack goes to the uploader threads, and its buffer is free again
once the pack is durable. If no buffer is free and no upload is pending, the fullest open pack is closed
early. So having more lanes than buffers makes smaller packs, never a deadlock.

Uploader threads and buffers are created only while all others are in use, so a fast store needs few of both.
A `RequestWindow` decides how many packs are uploaded at once.

A pack is *open* while it accepts chunks, *pending* from its closing until its upload ends, and then *stored*.
All state is guarded by `monitor.changed`, a condition variable that the whole writer shares as its lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.packs import Frames, PackBuilder
from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor
from cw_snapshot.storage.request_pool import RequestPool, TimedRequestWindow
from cw_snapshot.storage.write.batches import Buffer

_SLOW_UPLOAD_SECONDS = 1.0
"""An upload that takes longer shows that the link to the store is saturated. On a free link, a pack of 32 MiB
takes 0.4 s to reach S3. Larger packs get more time in proportion.
"""
_USUAL_PACK_SIZE = 32 << 20
_READY_SHARE = 0.25
"""Full packs that may wait for each upload in flight, so that the next begins when one ends."""


class _OpenPack:
    def __init__(
        self,
        buffer: Buffer,
        cipher: RepositoryCipher,
        target: int,
        max_entries: int,
        filled: threading.Condition,
    ) -> None:
        self.buffer = buffer
        self.builder = PackBuilder(buffer.data, cipher.for_new_pack(), target=target, max_entries=max_entries)
        self.filling = 0
        """The number of threads that are copying compressed chunks into the pack."""
        self.filled = filled
        """Notified when that number becomes 0."""


class PackUploader:
    """Appends compressed chunks to packs, and uploads the full packs. Each lane (the data of one rank, or the
    small files) has its own open pack. Thread-safe.
    """

    def __init__(
        self,
        monitor: PipelineMonitor,
        backend: Backend,
        buffers: BufferPool[Buffer],
        cipher: RepositoryCipher,
        *,
        target: int,
        max_entries: int,
        uploaders: int,
        first_uploaders: int = 0,
        backlog: int | None = None,
        worker_init: Callable[[], None] | None = None,
        on_stored: Callable[[IndexedPack], None] = lambda _: None,
        restorable: bool = True,
        folder: str = "",
    ) -> None:
        """Upload up to `uploaders` packs at once. A pack is full at `target` bytes or `max_entries` chunks.

        :param first_uploaders: the limit on uploads begins at this number, and then adapts to their measured
            speed. With 0 it is always `uploaders`.
        :param backlog: once pending packs hold this many bytes, a new pack is opened only if it is needed to
            keep the uploads busy. With None, pending packs may hold all buffers.
        :param on_stored: called by the uploader threads with each pack that is durable.
        :param restorable: this process may be part of a job that is taken and restored, as a training's save
            or a prune in a job's script is. Only a take's own processes can rule that out.
        :param folder: the folder below `packs/` into which all packs must go; empty for any.
        """
        self._on_stored = on_stored
        self._restorable = restorable
        self._folder = folder
        self._monitor = monitor
        self._backend = backend
        self._buffers = buffers
        self._cipher = cipher
        self._target = target
        self._slow_seconds = _SLOW_UPLOAD_SECONDS * max(1, target / _USUAL_PACK_SIZE)
        self._max_entries = max_entries
        self._open: dict[str, _OpenPack] = {}
        self._stored: list[IndexedPack] = []
        self._pending: dict[_OpenPack, float] = {}
        """When each pack that is not durable yet was closed, oldest first."""
        self._pending_bytes = 0
        self._backlog = backlog
        self._window = TimedRequestWindow(uploaders, first_uploaders)
        self._threads = RequestPool(self._window, "cw-upload", worker_init)

    def append(self, lane: str, frames: Frames, placed: Callable[[], None] = lambda: None) -> None:
        """Put the compressed chunks `frames`, in order, into the packs of `lane`, a group of data that is
        stored together. Waits while all pack buffers are being uploaded.

        The chunks have been copied when this returns, so the caller may reuse their buffer.

        :param placed: called once space is reserved for all of `frames`, before the last are copied. The
            caller can then let the next thread append, whose chunks will lie behind these.
        """
        if not frames:
            placed()
        while frames:
            with self._monitor.changed:
                pack = self._pack_of(lane)
                offset, count = pack.builder.reserve(frames)
                pack.filling += 1
                if pack.builder.full:
                    self._close_pack(lane)
            part, frames = frames.split(count)
            if not frames:
                placed()
            pack.builder.fill(offset, part)
            with self._monitor.changed:
                pack.filling -= 1
                if not pack.filling:
                    pack.filled.notify()

    @property
    def backlogged(self) -> bool:
        """Whether the store is slower than we are: packs wait for an uploader, the uploads have taken all
        buffers, or they slow each other down.
        """
        with self._monitor.changed:
            if len(self._pending) <= 1:
                return False
            packs_wait_for_uploader = len(self._pending) > self._window.size
            if packs_wait_for_uploader or not self._may_open():
                return True
            oldest_closed_at = next(iter(self._pending.values()))
            return time.monotonic() - oldest_closed_at > self._slow_seconds

    def finish(self) -> list[IndexedPack]:
        """Close the open packs, wait until all packs are durable, and return them."""
        with self._monitor.changed:
            for lane in list(self._open):
                self._close_pack(lane)
        self.join()
        self._monitor.check()
        return self._stored

    def join(self) -> None:
        """Wait for the threads that upload packs to exit. Call it after `finish`, or after a failure."""
        self._threads.join()

    def _pack_of(self, lane: str) -> _OpenPack:
        """Return the pack that is being filled for `lane` (a group of data that is stored together), starting
        one if needed. The caller holds the lock, which is released while waiting for a buffer.
        """
        while lane not in self._open:
            if self._may_open():
                buffer = self._buffers.take()
                filled = self._monitor.condition()
                self._open[lane] = _OpenPack(buffer, self._cipher, self._target, self._max_entries, filled)
            elif self._no_upload_pending():
                # Open packs hold all buffers, so waiting would never end.
                fullest_lane = max(self._open, key=lambda other: self._open[other].builder.size)
                self._close_pack(fullest_lane)
            else:
                self._monitor.wait(
                    lambda: lane in self._open or self._may_open() or self._no_upload_pending()
                )
        return self._open[lane]

    def _may_open(self) -> bool:
        """Return whether there is a buffer for another pack, and the backlog or the link has use for it."""
        if not self._buffers.available:
            return False
        if self._backlog is None or self._pending_bytes < self._backlog:
            return True
        # Beyond the backlog, only as many packs as keep the uploads busy.
        return len(self._pending) <= self._window.size * (1 + _READY_SHARE)

    def _no_upload_pending(self) -> bool:
        return self._buffers.taken == len(self._open)

    def _close_pack(self, lane: str) -> None:
        pack = self._open.pop(lane)
        self._pending[pack] = time.monotonic()
        self._pending_bytes += len(pack.buffer)
        self._threads.submit(lambda: self._upload(pack)).add_done_callback(self._note_failure)

    def _note_failure(self, upload: Future[None]) -> None:
        error = upload.exception()
        if error:
            self._monitor.fail(error)

    def _upload(self, pack: _OpenPack) -> None:
        with self._monitor.changed:
            self._monitor.wait(lambda: not pack.filling, pack.filled)
        if self._restorable and self._cipher.encrypts:
            # If this process is taken and restored, it fills this pack again, perhaps with other chunks.
            # AES-GCM must never use a key and nonce twice. So the pack is encrypted anew, with a key that is
            # chosen only now that the content is settled.
            pack.builder.rekey(self._cipher.for_new_pack())
        digest, data = pack.builder.finish(self._folder)
        with self._window.request(len(data)):
            self._backend.put(pack_name(digest), data)
        footer = pack.builder.footer
        stored = IndexedPack(digest, len(data), footer.entries, footer.salt)
        with self._monitor.changed:
            self._stored.append(stored)
            del self._pending[pack]
            self._pending_bytes -= len(pack.buffer)
            self._buffers.give(pack.buffer)
            self._monitor.changed.notify_all()  # at most one thread for each stream waits for a pack
        self._on_stored(stored)
