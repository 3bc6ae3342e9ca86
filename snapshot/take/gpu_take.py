"""Taking one tree whose processes use GPUs.

criu can't dump a process that has a GPU open. So the driver moves GPU memory to host memory before the usual
take (tree_take.py), and back after it. We call the driver through our helper program cw-gpu. A thread of the
job could crash without its GPU memory, so meanwhile cw-gpu *holds* the job's threads: it keeps them from
running, while the driver's own thread runs on. Each phase begins once all nodes have finished the one before:

    prepare   while the job runs: reserve host memory; start cw-gpu, NVML and criu; inspect the processes
    lock      block the GPU calls of all processes: the pause begins. Reserve what the job has by now
    hold      hold the threads, move GPU memory to the host, and note the mappings that have changed
    open      as without GPUs
    stop      after SIGSTOP, cw-gpu lets go of the threads (`_driver.open`), so that criu can attach
    ...       `skeleton` and `shadow`, as without GPUs
    restore   cw-gpu holds the threads again (`_driver.close`); SIGCONT; copy the memory back
    release   let the threads and GPU calls continue: the pause ends
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cached_property

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import access as gpu_access
from cw_snapshot.snapshot.gpu import forks, host_memory, job_memory, pending_memory, rdma
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.backend import (
    AmdBackend,
    GpuBackend,
    GpuLostError,
    GpuProcessStoppedError,
    GpuStateRejectedError,
    GpuStepFailedError,
    NoGpu,
)
from cw_snapshot.snapshot.gpu.cuda import CudaBackend, without_cuda
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice, NoInventoryError
from cw_snapshot.snapshot.gpu.job_memory import GpuMemoryGoneError
from cw_snapshot.snapshot.gpu.monitors import TreeMonitors
from cw_snapshot.snapshot.gpu.nccl.control import KEPT
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.timing import PauseTimes, gpu_copy_limit
from cw_snapshot.snapshot.memory.shadows.shadow_pages import TakeStream
from cw_snapshot.snapshot.network import lock as network_lock
from cw_snapshot.snapshot.preflight.gpu import driver_findings, gpu_findings, nccl_findings, sharing_findings
from cw_snapshot.snapshot.preflight.job import job_checks as preflight
from cw_snapshot.snapshot.preflight.job.isolation_findings import FROZEN_CODE
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.process.guard import check_no_overlap
from cw_snapshot.snapshot.take.network_needs import NetworkNeeds, rail_requirements, with_communicators
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.snapshot.tree_metadata import (
    GpuDeviceJson,
    GpuProcessJson,
    MetadataParts,
    TreeGpusJson,
    TreeMetadata,
)

PREPARE = timedelta(seconds=60)
"""How long the driver may take to get ready, before the pause."""
LOCK = timedelta(seconds=30)
"""How long a take waits for the job's queued GPU work to finish."""
_THREADS_TIMEOUT = timedelta(seconds=10)
"""How long cw-gpu may take to attach to the job's threads, or to detach from them."""


@dataclass(slots=True)
class GpuPauseTimes(PauseTimes):
    """When each point of a GPU job's pause was reached, in seconds since we asked the driver to block GPU
    calls. The pause starts there, and ends when the GPU memory is back.
    """

    locked: float = 0.0
    held: float = 0.0
    """Seconds into the pause at which the job's GPU memory had been copied to host memory."""

    def to_json(self) -> dict[str, float]:
        return {**PauseTimes.to_json(self), "locked": round(self.locked, 6), "held": round(self.held, 6)}


def _gpus_of_job(pids: Sequence[int], gpus: Sequence[GpuDevice]) -> list[GpuDevice]:
    accessible_gpus = gpu_access.may_open(pids, gpus)
    if accessible_gpus:
        return accessible_gpus
    raise NoInventoryError(why=f"pid {pids[0]} may open none of the {len(gpus)} GPUs that cw-snapshot sees")


def _models(gpus: Sequence[GpuDevice]) -> list[GpuDeviceJson]:
    return [{"uuid": gpu.uuid, "name": gpu.name, "total": gpu.total} for gpu in gpus]


class GpuTreeTake(TreeTake):
    """The take of a tree that may use GPUs: it moves GPU memory to the host before the dump, and back
    afterwards.
    """

    _driver: GpuBackend = NoGpu()
    """A no-op `NoGpu` before the take needs the driver, and again once the GPU state is back."""

    local_memory = False
    """Whether the driver's threads get a local memory policy. Set it before :meth:`prepare`."""

    # What `preflight` finds out.
    _job_gpus: Sequence[GpuDevice] = ()
    """The GPUs that the job may open, with only the job's own memory counted as used."""
    arena_gpus = 0
    """How many GPUs' memory goes to arenas (arena_take.py); 0 if it goes into the job's processes."""
    _cuda_pids: Sequence[int] = ()
    _is_forced_to_fit = False
    """Preflight has found too little host memory. If the take goes on, `--force` has overridden that."""
    _network_needs = NetworkNeeds()

    # What the job's ranks have done for this take.
    bytes_with_cache: Mapping[str, int] = {}
    """For each GPU's UUID, the job's memory before it freed its cache for this take. Its next step needs that
    much again, so a restore must find it free.
    """
    communicators: str | None = None
    """Whether the take has `kept` or `recreated` NCCL's communicators; None if the tree has none."""

    # Moving GPU memory to the host: `prepare`, `lock` and `hold`.
    _copy_limit = timedelta()
    """How long the driver may take to copy the job's GPU memory, in either direction."""
    _pause_began_at = 0.0
    _locked_at = 0.0
    _held_at = 0.0
    _node_gpus: Sequence[GpuDevice] = ()
    _driver_threads: Sequence[GpuProcessJson] = ()
    """For each CUDA process, its `pid` and the driver's `thread` in it, in the job's pid namespace."""
    _bytes_needed_back: Mapping[str, int] = {}
    """For each GPU's UUID, the bytes that must be free there to copy the job's memory back."""

    # Moving it back: `restore`, `release` and `end`.
    _has_tried_copy_back = False
    _loss: CwError | None = None
    """The error that says why the job's GPU memory could not be copied back after the pause, if so. It is
    raised only at the end of the take, so that the snapshot can still become durable.
    """
    _ended = False
    _helper_exit: Future[None] | None = None
    """The exit of cw-gpu after the pause. Its workers take long to release their contexts and arenas."""

    @cached_property
    def _inventory(self) -> gpu_inventory.OpenNvmlInventory:
        return gpu_inventory.OpenNvmlInventory()

    @cached_property
    def _monitors(self) -> TreeMonitors:
        """Makes the job's processes shut down NVML, whose open device files criu could not dump."""
        return TreeMonitors()

    def preflight(self, job: TreeSize) -> list[Finding]:
        # Another take would be holding the job's threads, and a query to the driver may then hang.
        check_no_overlap(self.tree)
        # The base class refuses any job that uses GPUs. That refusal does not apply here.
        findings = [finding for finding in super().preflight(job) if finding.code != preflight.GPU_CODE]
        if any(finding.code == FROZEN_CODE for finding in findings):
            return findings  # the helper that finds the job's GPUs would freeze too

        processes = forks.wait_for_forked_children(self.tree)
        findings = nccl_findings.without_closed_rdma(findings, processes)
        paths = (path for process in processes for path in process.files)
        self._network_needs = NetworkNeeds(rdma.in_use(paths, self._root_dir))
        device_holders = CudaBackend.find(processes)
        if device_holders:
            non_cuda_pids = without_cuda(device_holders)
            findings += gpu_findings.check_non_cuda_processes(processes, non_cuda_pids)
            processes = [process for process in processes if process.member.pid not in non_cuda_pids]

        cuda_pids = CudaBackend.find(processes)
        if cuda_pids:
            gpus = _gpus_of_job(cuda_pids, CudaBackend.inventory())
            needs = replace(self._network_needs, rails=rail_requirements(cuda_pids, self._root_dir))
            findings += nccl_findings.check_rails(needs.rails)
            contexts = gpu_inventory.contexts()
            findings += driver_findings.check_health(processes, gpus, contexts)
            findings += driver_findings.check_breakpoints(processes)
            findings += gpu_findings.check_time_sharing(processes, contexts)
            self._job_gpus = job_memory.attribute_to_job(
                [gpu for gpu in gpus if gpu.uuid], contexts, cuda_pids
            )
            self.gpu_bytes = sum(gpu.used for gpu in self._job_gpus)
            self._cuda_pids = cuda_pids

            self._network_needs, warnings = with_communicators(
                needs, cuda_pids, self._job_gpus, self._root_dir
            )
            findings += warnings

            findings += gpu_findings.check_driver()
            findings += self._choose_storage(cuda_pids, contexts)
            findings += gpu_findings.findings(processes, self._job_gpus, arenas=self.arena_gpus > 0)
            self._is_forced_to_fit = any(finding.code == gpu_findings.HOST_MEMORY for finding in findings)
        return sorted(findings, key=lambda finding: -finding.severity)

    def _choose_storage(self, cuda_pids: Sequence[int], contexts: Sequence[GpuContext]) -> list[Finding]:
        """A hook for choosing where GPU memory goes. In this class it goes into the job's processes."""
        return []

    def count_gpus(self, job: TreeSize) -> TreeSize:
        """Return a tree's size with what :meth:`preflight` has found out about its GPU memory."""
        return replace(job, gpu_processes=len(self._cuda_pids), arena_gpus=self.arena_gpus)

    @property
    def bytes_by_gpu(self) -> dict[str, int]:
        """The job's memory on each of its GPUs, by UUID. Known after :meth:`preflight`."""
        return {gpu.uuid: gpu.used for gpu in self._job_gpus}

    @property
    def used_gpus(self) -> list[GpuDevice]:
        """The GPUs on which the job has memory, or all that it may open if none shows any. Known after
        :meth:`preflight`.
        """
        return [gpu for gpu in self._job_gpus if gpu.used] or list(self._job_gpus)

    @property
    def cuda_pids(self) -> list[int]:
        """The processes that the driver works on, from :meth:`prepare` until they have their GPUs back."""
        return list(map(int, self._driver.pids))

    @property
    def has_lost_gpus(self) -> bool:
        """Whether :meth:`end` will report that the job has not got its GPU state back."""
        return self._loss is not None

    def planned_copy(self) -> host_memory.PlannedHostCopy:
        """Return what a take would reserve in host memory. Known after :meth:`preflight`."""
        return host_memory.planned_copy(self._job_gpus, self._charged_pids, arenas=self.arena_gpus > 0)

    @property
    def _charged_pids(self) -> Sequence[int]:
        """The processes in whose cgroups the copy of GPU memory counts."""
        return [os.getpid()] if self.arena_gpus else list(map(int, self._driver.pids)) or self._cuda_pids

    def gpu_requirements(self) -> MetadataParts:
        """Return what :meth:`preflight` has found out about the job's GPUs and RDMA devices, in the form of
        :meth:`metadata`; nothing if it uses no GPU.
        """
        if not self._job_gpus:
            return {}
        # Only `prepare` finds out the field `processes`.
        gpu: TreeGpusJson = {"gpus": _models(self._job_gpus), "bytes": self.bytes_by_gpu}  # type: ignore[typeddict-item]
        if self._network_needs.may_keep:
            gpu["kept"] = self._network_needs.layout
        return {"gpu": gpu, "rdma_devices": [], **self._network_needs.metadata(list(self.bytes_by_gpu))}

    @property
    def uses_rdma(self) -> bool:
        """Known after :meth:`preflight`."""
        return bool(self._network_needs.rdma_devices or self._network_needs.rails)

    def _start_cuda(self, cuda_pids: Sequence[int]) -> GpuBackend:
        return CudaBackend(cuda_pids, self._guard_log)

    def prepare(self) -> None:
        """Find the tree's processes that use GPUs, and check that the driver can save their GPU state. Do
        all else that needs no pause, too. The processes keep running.

        :raises TreeBusyError: another take is working on them.
        :raises PreflightRefusedError: host memory is too short for this tree together with others.
        """
        _, guard = self.claim()
        processes = self._monitors.try_out(forks.wait_for_forked_children(self.tree))
        for backend in (AmdBackend, CudaBackend):  # backends that refuse come first
            gpu_pids = backend.find(processes)
            if gpu_pids:
                guard.record_gpus(held=True)
                self._copy_limit = self._time_to_copy()  # until the lock there is nothing to bring back
                self._driver = self._start_cuda(gpu_pids) if backend is CudaBackend else AmdBackend(gpu_pids)
                self._driver.prepare(PREPARE)
        self._driver_threads = self._driver.restore_info()
        if self._driver.pids:
            shortage = self._reserve_host_memory()
            if shortage:
                raise preflight.PreflightRefusedError([shortage])
            self._inventory.start()
            self._prepare_storage()
        self.tree = trees.find(self.tree.root.pid)
        self.open_ahead()  # last, so that little changes before the pause

    def _reserve_host_memory(self) -> Finding | None:
        """Reserve host memory for the GPU memory that was last measured. Return a refusal if that is too
        much. It lasts until the end of :meth:`hold`.
        """
        work, _ = self.claim()
        gpus = self._without_pinned_bytes(self._job_gpus)
        if not any(gpu.used for gpu in gpus):
            host_memory.end_reservation(work.path)
            return None
        balance = host_memory.reserve_for(work.path, gpus, self._charged_pids)
        if balance.fits or self._is_forced_to_fit:
            return None
        return gpu_findings.check_host_memory(balance, arenas=self.arena_gpus > 0)

    def _without_pinned_bytes(self, gpus: Sequence[GpuDevice]) -> Sequence[GpuDevice]:
        """A hook for leaving out the GPU memory that has its place in host memory already."""
        return gpus

    def _prepare_storage(self) -> None:
        """Prepare the place that GPU memory goes to."""
        if self.local_memory and isinstance(self._driver, CudaBackend):
            with suppress(GpuStepFailedError):  # the copy is only slower
                self._driver.use_local_memory(_THREADS_TIMEOUT)

    def open_ahead(self) -> None:
        super().open_ahead()
        if self._namespaces is not None:
            with self._namespaces.network():  # `lock` holds back new connections
                network_lock.preload()

    def _time_to_copy(self) -> timedelta:
        return gpu_copy_limit(sum(gpu.used for gpu in self._job_gpus), self._limits.gpu_seconds_per_byte)

    def lock(self) -> None:
        """Finish queued GPU work and block new work."""
        _, guard = self.claim()
        # Hold back new TCP connections already: once cw-gpu holds the threads, nobody accepts them.
        self.drain.begin(self.tree, guard.record_lock_table)
        self._pause_began_at = time.monotonic()
        self._monitors.before_lock(self._driver.pids)
        self._driver.lock(LOCK)
        self._locked_at = time.monotonic()
        sharing_findings.check_locked(map(int, self._driver.pids))
        # Measure now. Before the lock, the job may allocate more. And hold() has no time for a slow query:
        # NCCL's ranks wait only for a limited time, so it must hold their threads at once.
        if self._driver.pids:
            self._measure([int(pid) for pid in self._driver.pids])
            shortage = self._reserve_host_memory()
            if shortage:
                raise host_memory.GpuMemoryGrewError(evidence=[shortage.evidence])
        self._copy_limit = self._time_to_copy()

    def _measure(self, pids: Sequence[int]) -> None:
        """Record how much memory the job uses on each of its GPUs. The pause has begun, so to save time the
        list of the job's GPUs is taken from preflight.
        """
        self._node_gpus = [gpu for gpu in self._inventory.read() if gpu.uuid]
        healthy = {gpu.uuid for gpu in self._node_gpus if not gpu.failure}
        # A failed GPU's memory would be recorded as 0 bytes, and a checkpoint that fails may not be undone.
        failed = [gpu.uuid for gpu in self._job_gpus if gpu.used and gpu.uuid not in healthy]
        if failed:
            raise GpuStepFailedError(step="lock", evidence=[f"{uuid} has just failed" for uuid in failed])
        job_uuids = {gpu.uuid for gpu in self._job_gpus or _gpus_of_job(pids, self._node_gpus)}
        contexts = self._inventory.contexts() if any(gpu.shared for gpu in self._job_gpus) else []
        self._job_gpus = job_memory.attribute_to_job(
            [gpu for gpu in self._node_gpus if gpu.uuid in job_uuids], contexts, pids
        )

    def hold(self) -> None:
        """Copy GPU memory into host memory, and close the job's GPU devices."""
        self._monitors.before_checkpoint()
        work, _ = self.claim()
        if not self.arena_gpus:
            host_memory.note_copy(work.path, pids=map(int, self._driver.pids))
        self._driver.checkpoint(self._copy_limit)
        host_memory.end_reservation(work.path)
        processes = forks.wait_for_forked_children(self.tree)
        device_holders = self._driver.find(self._monitors.close_devices(processes))
        if device_holders:
            what = "still has a GPU's device files open; criu can't dump them"
            raise GpuStepFailedError(
                step="checkpoint", evidence=[f"pid {pid} {what}" for pid in device_holders]
            )
        self._bytes_needed_back = (
            job_memory.needed_back(self._job_gpus, self._inventory.read) if self._driver.pids else {}
        )
        self._held_at = time.monotonic()
        self.update_inspection(processes)

    def _leave_to_cw_gpu(self) -> None:
        """Tell the guard not to continue the GPU processes if we die: their threads must be held first."""
        if self._guard is not None:
            for pid in self._driver.pids:
                self._guard.record_stopped_before(int(pid))
            self._driver.set_guard(self._guard.pid)

    def stop(self) -> None:
        self._monitors.before_stop(self.tree)
        self._leave_to_cw_gpu()
        super().stop()
        self._driver.open(_THREADS_TIMEOUT)
        _, guard = self.claim()
        self.tree = self._monitors.after_stop(self.tree, self._limits.stop, guard.record_orphan)

    def go(self) -> None:
        self.restore()
        self.release()

    def restore(self) -> None:
        """Copy the job's memory back to the GPUs after the dump. Only the driver's thread runs in each
        process: the job's own threads and GPU calls wait for :meth:`release`.
        """
        # The driver frees its copy of the GPU memory, which then lives on in the shadows alone.
        self._shrinking = frozenset(map(int, self._driver.pids))
        if self._driver.pids:  # a thread has only one tracer
            self._repair_calls()
        # Let cw-gpu hold the threads again. If that fails, a thread may crash before the GPU memory is back,
        # but the job must resume all the same.
        with suppress(GpuStepFailedError):
            self._driver.close(_THREADS_TIMEOUT)
            self._resumed_by_others = frozenset(map(int, self._driver.pids))
        super().go()
        self._restore_memory()

    def _restore_memory(self) -> None:
        """Try once to copy the job's memory back to the GPUs. :meth:`end` reports a failure."""
        if self._has_tried_copy_back or self._loss is not None:
            return
        try:
            # If we can't see whether the GPUs have room, try anyway: without its GPU memory the job is lost.
            with suppress(NoInventoryError):
                job_memory.wait_for(self._bytes_needed_back, self._copy_limit, self._inventory.read)
            self._has_tried_copy_back = True
            with suppress(GpuStepFailedError):  # the unlock retries, and reports a failure
                self._driver.restore(self._copy_limit)
        except GpuMemoryGoneError as error:
            self._loss = error

    def release(self) -> None:
        """Let the job's threads and GPU calls continue, which ends the pause."""
        had_cuda = bool(self._driver.pids)
        self._resume_gpus()
        self._monitors.resume()
        if had_cuda:
            self._count_times_from_lock()
            self.times.mark("went")

    def stay_paused(self) -> None:
        """Complete `times` instead of :meth:`release`, for a job that is going to be killed."""
        if self._driver.pids:
            self._count_times_from_lock()

    def _count_times_from_lock(self) -> None:
        """Shift `times`: the base class counts from SIGSTOP, but a GPU job's pause began at the lock."""
        seconds_before_stop = self.times.begin - self._pause_began_at
        marks = {
            name: seconds_before_stop + getattr(self.times, name)
            for name in ("stopped", "frozen", "dumped", "read")
        }
        self.times = GpuPauseTimes(
            begin=self._pause_began_at,
            **marks,
            shadowed=seconds_before_stop + self.times.shadowed,
            locked=self._locked_at - self._pause_began_at,
            held=self._held_at - self._pause_began_at,
        )

    def _resume_gpus(self) -> None:
        """Give the job its GPUs back, and end our session with cw-gpu. The outcome is one of these:

        - The job runs, and cw-gpu exits in the background.
        - Somebody has stopped a process. cw-gpu is left to wait for it, and the user gets a warning.
        - Other programs have taken the GPUs' memory. The job stays stopped, for `cw-snapshot gpu-back`.
        - The driver fails to bring the state back.

        In the last two cases, the error is saved in `_loss`.
        """
        gpu = self._driver
        if not gpu.pids:
            return
        end_session: Callable[[], None] = gpu.end
        has_stopped_process = False
        try:
            self._restore_memory()
            if self._loss is None:
                gpu.unlock(self._copy_limit)
        except GpuLostError as error:
            rejected = gpu.rejects_saved_state() and self._gpus_are_healthy()
            self._loss = GpuStateRejectedError(evidence=error.evidence) if rejected else error
        except GpuProcessStoppedError as error:
            has_stopped_process = True
            end_session = gpu.leave
            self.notes.append(
                Finding("gpu-waits", Severity.WARNING, error.message, "; ".join(error.evidence), error.fix)
            )

        if isinstance(self._loss, GpuMemoryGoneError):
            with suppress(OSError):
                pending_memory.record(map(int, gpu.pids), self._bytes_needed_back)
            # Everything is still in host memory. Threads that ran without their GPUs would crash.
            with suppress(GpuStepFailedError):
                gpu.open(_THREADS_TIMEOUT)
            end_session = gpu.end_stopped

        # Only now: if a signal interrupts the steps above, abort() needs the backend to repeat them.
        self._driver = NoGpu()
        if has_stopped_process or self._loss is not None:
            self._dismiss(end_session)
        else:  # the job runs, and NCCL need not wait for this
            self._helper_exit = in_daemon_thread(lambda: self._dismiss(end_session))

    def _dismiss(self, end_session: Callable[[], None]) -> None:
        end_session()
        if self._guard is not None:
            self._guard.record_gpus(held=False)

    def _gpus_are_healthy(self) -> bool:
        """Return whether the job's GPUs still answer. If one does not, the driver's errors say nothing about
        the saved state, and the snapshot is the job's only way on.
        """
        try:
            healthy = {gpu.uuid for gpu in self._inventory.read() if not gpu.failure}
        except NoInventoryError:
            return False
        return all(gpu.uuid in healthy for gpu in self._job_gpus if not gpu.failure)

    def _refuse_rejected_state(self) -> None:
        """Fail the take if its snapshot could never be restored: as the latest, it would hide a good one."""
        if isinstance(self._loss, GpuStateRejectedError):
            lost = self._loss
            self._loss = None
            raise lost

    def streams(self) -> list[TakeStream]:
        self._refuse_rejected_state()
        return super().streams()

    def kill(self) -> None:
        super().kill()
        gpu = self._driver
        self._driver = NoGpu()
        gpu.end()  # nothing has to come back, and others may use the GPUs by now

    def metadata(self) -> TreeMetadata:
        self._refuse_rejected_state()  # a take that stores pages in its pause got its streams earlier
        return {**super().metadata(), **self._gpu_metadata()}

    def _gpu_metadata(self) -> MetadataParts:
        """Return the fields of the tree's metadata about its GPUs; none if it has no CUDA process.

        Agents of older releases refuse an unknown field within `gpu`, and ignore one beside it. So a field
        that a restore must not ignore goes within.
        """
        if not self._driver_threads:
            return {}
        # All sizes are zero if the driver showed no memory as freed yet. Then use what lock() saw.
        saved_bytes = self._bytes_needed_back if any(self._bytes_needed_back.values()) else self.bytes_by_gpu
        metadata = self._network_needs.metadata([gpu.uuid for gpu in self._job_gpus])
        metadata["gpu"] = {
            "processes": list(self._driver_threads),
            "gpus": _models(self._node_gpus),
            "bytes": {
                uuid: max(size, self.bytes_with_cache.get(uuid, 0)) for uuid, size in saved_bytes.items()
            },
        }
        if self.communicators == KEPT:
            metadata["gpu"]["kept"] = self._network_needs.layout
        if self.communicators:
            metadata["communicators"] = self.communicators
        return metadata

    def end(self) -> None:
        """Remove the take's shadows and temporary files, then raise :class:`GpuLostError` if the job's GPU
        memory could not be copied back after the pause.
        """
        self._resume_gpus()  # first: until then no other take may begin
        self._monitors.resume()
        self._inventory.close()
        if self._helper_exit is not None:
            self._helper_exit.result()
        super().end()
        self._ended = True
        lost = self._loss
        self._loss = None
        if lost is not None:
            raise lost

    def abort(self) -> None:
        if not self._ended:  # a loss reported by end() is no reason to undo finished work
            super().abort()
