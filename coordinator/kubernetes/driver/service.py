"""Answers the wrapped pods of this node: those that our admission webhook has put behind cw-standby.

native/standby/pod.c asks one question on each connection (docs/internals/unchanged-pods.md):

- `command`: what would the image run? The question's number is nonzero if the pod has `args`.
- `start`: how is the pod to start? The number is the seconds that it has waited. The answer is a `PodStart`,
  with options for cw-standby and variables for the job.
- `term`: the pod has got its stop signal, so many seconds ago. The answer is `WORD REST LIMIT GRACE`: `hold`
  it back for a save, for at most LIMIT seconds; `pass` it on; or pass it on, and the run will `return`. The
  job may then run for GRACE seconds. Release c2abaf65 gets only `hold REST` or `pass`.
- `exit`: the job has exited, perhaps at a handler's word. The answer is `return` or `pass`.
- `ended`, `started`, `no-agent`: the job has exited, has started without our answer, or finds no agent. The
  answer is `noted`.

The first number after an answer is the seconds until the pod is to ask again. A message `note TEXT` before
an answer is a line for the pod's log.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission.nccl_plugins import LAUNCHER
from cw_snapshot.coordinator.kubernetes.driver import sessions
from cw_snapshot.coordinator.kubernetes.driver.attempts import PodAttempt
from cw_snapshot.coordinator.kubernetes.driver.decisions import PodStart, rest_after, rest_seconds
from cw_snapshot.coordinator.kubernetes.driver.entry_point import entry_point_of
from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod, PodRunControl, PodStartOrder
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.launch_plan import LaunchOptions, apply_plan, plan_launch
from cw_snapshot.coordinator.node.quotas.question_server import QuestionServer
from cw_snapshot.coordinator.node.same_step.injection import has_published_hook, publish_hook
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.way_back import refusal_text
from cw_snapshot.coordinator.protocol.messages.mirror import with_mirror
from cw_snapshot.coordinator.protocol.messages.nccl_plugins import with_nccl_plugins
from cw_snapshot.coordinator.protocol.messages.same_step import with_same_step
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.ids import shorten_id
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry, process_key
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.standby.request import MAX_MESSAGE_BYTES, stop_signal_of
from cw_snapshot.coordinator.standby.service import install_standby, mounted_files, single_library_for
from cw_snapshot.coordinator.standby.unchanged.handlers import pod_has_handler
from cw_snapshot.coordinator.standby.unchanged.stop_signal import PodSignal, question_seconds
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.snapshot.files.container.areas import WRAPPED_POD_MOUNT
from cw_snapshot.snapshot.files.container.restore_marks import was_changed
from cw_snapshot.snapshot.files.container.volumes.marks import declare_volumes
from cw_snapshot.snapshot.files.library_builds import BUILDS, CURRENT, SESSION_LIBRARY, LibraryBuilds
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.gpu.nccl.plugins import PLUGINS
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.native import native_dir
from cw_snapshot.snapshot.runtimes import lookup

_log = logging.getLogger(__name__)
MOST_OF_CONTAINER = 4
"""How many questions of one container are served at once."""
_HEAD = re.compile(r"1 (command|start|term|exit|ended|no-agent|started) ([0-9]{1,9})")
_USUAL_SAVE_SECONDS = 300
_CATCH_UP_SECONDS = 2.0
_GPU_DEVICES = tuple(f"nvidia{minor}" for minor in range(32))
_PIECE_BYTES = MAX_MESSAGE_BYTES - len("item ")


@dataclass(frozen=True, slots=True)
class DriverQuestion:
    kind: str
    number: int
    pod: AskingPod
    has_jax: bool
    stop_signal: int
    save_seconds: float


def parse_question(message: bytes, namespace: str, pod: str) -> DriverQuestion:
    """Parse `1 KIND NUMBER` and the `NAME=VALUE` fields after it. NUL separates them.

    :raises UsageError, InvalidNameError: it is not valid. The container controls every byte.
    """
    first, *rest = message.decode(errors="replace").split("\0")
    assignments = (assignment.partition("=") for assignment in rest)
    fields = [(name, text) for name, _, text in assignments]
    options = dict(fields)
    head = _HEAD.fullmatch(first)
    rank = options.get("node-rank", "0")
    if head is None or not re.fullmatch("[0-9]{1,4}", rank):
        raise UsageError(what="the driver does not know this question")
    asking = AskingPod(
        namespace,
        pod,
        command=[value for name, value in fields if name == "command"],
        run=check_name("run", options["run"]) if "run" in options else "",
        job=shorten_id(f"{namespace}.{options.get('job-id', '')}"),
        rank=int(rank),
        withholds_exit="withholds-exit" in options,
        attempt=PodAttempt.from_options(options),
        has_stop_signal="signal" in options,
        must_resume="must-resume" in options,
    )
    kind, number = head.groups()
    save_seconds = re.fullmatch("([0-9]{1,9})s", options.get("grace", ""))
    return DriverQuestion(
        kind,
        int(number),
        asking,
        "has-jax" in options,
        stop_signal_of(options) or signal.SIGTERM,
        int(save_seconds[1]) if save_seconds else _USUAL_SAVE_SECONDS,
    )


def _install_wrappers(folder: Path) -> None:
    """Install cw-standby, also under the name by which it only adds NCCL's plugins."""
    install_standby(folder)
    if not (folder / LAUNCHER).is_symlink():
        (folder / LAUNCHER).symlink_to("cw-standby")


@dataclass(frozen=True, slots=True)
class PodDriver:
    settings: Settings
    control: PodRunControl
    node: str
    end_prefetch: Callable[[str, str], None] = field(default=lambda _namespace, _pod: None)
    """Is told the namespace and name of each pod that does not wait for a restore."""
    _was_away: runtime.Event = field(default_factory=runtime.new_event, init=False)
    """Set if a pod's `start` has got no answer."""

    def serve(self, folder: Path) -> None:
        """Fill the folder that wrapped pods mount, and answer them until this process ends."""
        listener = local_socket.listen(folder / "pod/driver.sock")
        _install_wrappers(folder / "pod")
        # Install our libraries for jobs only if the folder has no build of them yet.
        # The agent's build stays the current one, since the agent must be able to take the jobs that load it.
        if not (folder / BUILDS / CURRENT).exists():
            LibraryBuilds.publish(
                make_private_dir(builds_registry(self.settings.state_dir)), folder, native_dir()
            )
        if not has_published_hook(folder):  # a run's ranks need it whichever agents are away
            publish_hook(folder)
        QuestionServer("a pod", self._serve, local_socket.credentials, MOST_OF_CONTAINER).start(listener)

    def _serve(self, connection: socket.socket) -> None:
        message = connection.recv(MAX_MESSAGE_BYTES)
        peer = local_socket.peer_of(connection)
        container = lookup.bundle_of_pid(peer.pid)
        peer.confirm()
        if container is None or not container.pod:
            _log.warning("pid %d is in no pod of containerd or CRI-O, and is not protected", peer.pid)
            if b"must-resume=" in message.split(b"\0"):
                _refuse(connection, "the container runtime of its node is neither containerd nor CRI-O")
            else:
                _send(connection, PodStart.PLAIN)
            return
        question = parse_question(message, container.namespace, container.pod)
        if question.kind == "command":
            _send(connection, "command", entry_point_of(container, has_arguments=bool(question.number)))
            return
        standby = process_key(peer.pid, peer.starttime)
        try:
            _send(connection, *self._answer(question, peer.pid, standby, partial(_send_line, connection)))
        except CwError:
            if question.kind == "start":
                self._was_away.set()
            if not self.control.is_uninstalled():
                raise
            if question.kind in ("term", "exit"):
                _send(connection, "pass")
            elif question.kind == "start" and question.pod.must_resume:
                _refuse(connection, "the chart of cw-snapshot is uninstalled")
            else:
                _send(connection, _unprotected_start(question.pod))

    def _answer(
        self, question: DriverQuestion, pid: int, standby: str, log: Callable[[str], None]
    ) -> tuple[str, list[str]]:
        pod = question.pod
        if question.kind == "start":
            self._let_agents_catch_up(pod)
            pod = replace(pod, has_gpu_devices=_has_gpu_devices(pid), environment=environment_of(pid))
            order = self.control.start(pod, question.number)
            answer, items = self._start(question, order, pid)
            log(order.line)
            if order.answer not in (PodStart.WAIT, PodStart.RESUME):
                self.end_prefetch(pod.namespace, pod.name)
            return answer, items + order.attempt.options() + ["--refused"] * order.is_refused
        if question.kind == "term":
            return self._term(question, standby), []
        if question.kind == "exit":
            return "return" if self.control.returns(pod) else "pass", []
        if question.kind == "ended":
            self.control.note_end(pod)
        elif question.kind == "started":
            log(self.control.note_unasked_start(pod))
        else:
            self.control.report(pod, UnprotectedReason("no-agent", self.node))
        return "noted", []

    def _let_agents_catch_up(self, pod: AskingPod) -> None:
        """Delay a new pod once the API server is back. An agent may be about to record its run's save or
        eviction, which decides how the pod starts.
        """
        if self._was_away.is_set() and not pod.run and not self.control.is_uninstalled():
            runtime.sleep(_CATCH_UP_SECONDS)
            self._was_away.clear()

    def _term(self, question: DriverQuestion, standby: str) -> str:
        pod = question.pod
        came_at = runtime.time() - question.number
        has_handler = pod_has_handler(
            self.settings.state_dir, pod.job, pod.rank, standby, question.stop_signal
        )
        order = self.control.stop(pod, PodSignal(came_at, has_handler, question.save_seconds))
        save = order.save
        holds = save is not None and save.is_open
        if save and not holds:
            why = f"{save.stage} {save.cause} {save.evidence}".rstrip()
            _log.info("pod %s/%s gets its stop signal: its save is %s", pod.namespace, pod.name, why)
        if not pod.withholds_exit:
            return f"hold {rest_seconds(order.size)}" if holds else "pass"
        word = "return" if order.returns else "pass"
        limit = max(0.0, save.notice.holds_until - runtime.time()) if save and holds else 0
        rest = question_seconds(order.size)
        return f"{'hold' if holds else word} {rest} {limit:.2f} {order.seconds_after_signal}"

    def _start(self, question: DriverQuestion, order: PodStartOrder, pid: int) -> tuple[str, list[str]]:
        pod = question.pod
        record = order.record
        if order.answer is not PodStart.WAIT and not pod.run:
            _log.info("pod %s/%s: %s %s", pod.namespace, pod.name, order.answer, record.job if record else "")
        is_replaceable = not (record and _is_mpi_worker(record, order.rank))
        if pod.run and order.answer.runs_command and is_replaceable and _was_changed(pid):
            self.control.report_changed_container(pod)
            return PodStart.OVER, _options(record, order.rank) if record else []
        has_no_wrapper = pod.must_be_first_process and order.answer in (PodStart.RUN, PodStart.RESUME)
        if order.answer is PodStart.PLAIN or has_no_wrapper:
            return _unprotected_start(pod), _plugin_variables(record, pod)
        if record is None:
            return f"{order.answer} {order.rest}" if order.rest else order.answer, []
        is_first_order = not pod.run and order.answer in (PodStart.RUN, PodStart.RESUME)
        if is_first_order:
            self._declare_volumes(pod, pid)
        items = _options(record, order.rank)
        if order.answer is PodStart.RUN:
            environment = environment_of(pid)
            variables = self._variables(record, order.rank, pid, environment, question)
            items += [f"{name}={value}" for name, value in variables.items() - environment.items()]
        return f"{order.answer} {rest_after(order.answer, record.run.size, question.number)}", items

    def _declare_volumes(self, pod: AskingPod, pid: int) -> None:
        kinds = self.control.volumes_of(pod)
        try:
            if kinds:
                declare_volumes(ContainerRoot(pid), kinds)
        except OSError as error:  # the job starts all the same
            _log.warning("pod %s/%s: takes won't store its volumes: %s", pod.namespace, pod.name, error)

    def _variables(
        self,
        record: PodRunRecord,
        rank: int,
        pid: int,
        environment: Mapping[str, str],
        question: DriverQuestion,
    ) -> dict[str, str]:
        """Return the job's environment with what takes need. It is the same whichever agents are away."""
        has_jax_peers = question.has_jax and record.run.size > 1
        options = LaunchOptions(
            record.job,
            rank,
            record.run.gpus and not _has_only_amd_gpus(pid),
            labels=with_mirror(with_same_step({}, on=record.same_step), record.mirror),
            has_jax_peers=has_jax_peers,
            zone=self.control.zone_of(self.node) if record.mirror else "",
            is_unchanged=True,
            prepared=record.gpu_variables,
            has_one_node=record.run.size == 1 and not record.run.is_elastic,
        )
        if options.gpu:
            options = replace(options, labels=with_nccl_plugins(options.labels, record.nccl_plugins))
        mounted = mounted_files(pid, Path(WRAPPED_POD_MOUNT), self.settings)

        def planned(given: Mapping[str, str]) -> dict[str, str]:
            return apply_plan(plan_launch(options, given), options.labels, mounted)

        for_sessions = planned(sessions.own_settings(environment)) if record.run.size > 1 else {}
        if not (for_sessions and sessions.may_run_sshd(question.pod.command, ContainerRoot(pid))):
            return planned(environment)
        library = single_library_for(SESSION_LIBRARY, pid, mounted.folder, self.settings)
        return sessions.with_sessions(planned(environment), for_sessions, library)


def _was_changed(pid: int) -> bool:
    """Return whether a restore has changed a container's files, so that its command must not start there."""
    return was_changed(ContainerRoot(pid))


def _has_gpu_devices(pid: int) -> bool:
    """Return whether a container has NVIDIA's GPUs, whatever resource or runtime has given them to it."""
    with dropping(OSError):
        devices = procfs.PROC / f"{pid}/root/dev"
        # The container may have made /dev a link, which we would follow on the node.
        return not devices.is_symlink() and any(os.path.lexists(devices / name) for name in _GPU_DEVICES)
    return False


def _has_only_amd_gpus(pid: int) -> bool:
    """Admission leaves such pods alone, unless a claim hides the vendor. RCCL must not meet our library."""
    devices = procfs.PROC / f"{pid}/root/dev"
    return os.path.lexists(devices / "kfd") and not os.path.lexists(devices / "nvidiactl")


def _unprotected_start(pod: AskingPod) -> PodStart:
    """Return how a pod starts without protection. Only an init system replaces cw-standby. Other commands
    stay below it, so that it can end them after their own grace period.
    """
    if not pod.attempt.may_start:
        return PodStart.OVER
    return PodStart.EXEC if pod.must_be_first_process else PodStart.PLAIN


def _plugin_variables(record: PodRunRecord | None, pod: AskingPod) -> list[str]:
    """Return the variable by which an unprotected pod gets its policy's plugins for NCCL."""
    if record is None or PLUGINS in pod.environment:
        return []
    return [f"{PLUGINS}={','.join(record.nccl_plugins)}"] if record.nccl_plugins else []


def _is_mpi_worker(record: PodRunRecord, rank: int) -> bool:
    """Without us, an MPIJob's worker outlives every failure of the job, with the files that its ranks have
    left. If it exited, nobody might replace it.
    """
    return rank > 0 and record.run.is_mpi_job


def _options(record: PodRunRecord, rank: int) -> list[str]:
    """Return what cw-standby passes on to the agent. The driver ends the wait, and not the agent."""
    run = record.run
    options = [
        f"--run={run.name}",
        f"--job-id={record.short_id}",
        f"--nnodes={run.size}",
        f"--node-rank={rank}",
        "--wait=1d",
    ]
    if run.size > 1:
        options.append("--stay")
    if record.same_step:
        options.append("--same-step")
    if record.mirror:
        options.append(f"--mirror={record.mirror}")
    if run.gpus:
        options.append("--gpu")
    # Our restore may have caused the failure for which a pod has stayed, so its owner is not to count that.
    if _is_mpi_worker(record, rank) or record.generation.anew_cause == OutcomeCause.FAILED_REPEATING_WORK:
        options.append("--excused")
    return options


def _refuse(connection: socket.socket, why: str) -> None:
    """Fail a pod that must resume, and whose run can't be looked up."""
    _send_line(connection, f"this pod {refusal_text('its snapshot', why)}. Fix: tell an administrator")
    _send(connection, PodStart.OVER, ["--refused"])


def _send_line(connection: socket.socket, line: str) -> None:
    if line:
        connection.send(f"note {line}".encode(errors="replace")[:MAX_MESSAGE_BYTES])


def _send(connection: socket.socket, answer: str, items: Sequence[str] = ()) -> None:
    """Send each item as the message `item`, continued by `more` if it is long, and then the answer."""
    for item in map(os.fsencode, items):
        for offset in range(0, len(item) or 1, _PIECE_BYTES):
            connection.send((b"more " if offset else b"item ") + item[offset : offset + _PIECE_BYTES])
    connection.send(answer.encode())
