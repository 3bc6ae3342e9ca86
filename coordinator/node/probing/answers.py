"""The agent's answers about probes: opening, starting, reading and ending runs.

In a *run*, the nodes' NICs send each other UDP probes to find bad links (docs/internals/probes.md). The
coordinator first opens it on all nodes, which binds a receiving port for each NIC. It then starts it with a
*plan*, which has the peers' ports. The program cw-prober sends and receives.

A test's run ends at its deadline. The run that is always on is kept in the state directory, and is started
again with the agent and whenever its prober has ended.
"""

from __future__ import annotations

import logging
import socket
import threading
from dataclasses import dataclass, field
from typing import TypedDict

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.probing.prober import open_receiver
from cw_snapshot.coordinator.node.probing.run import NodeProbeRun, NotProbingError
from cw_snapshot.coordinator.protocol.messages.probes import (
    ALWAYS_ON,
    ALWAYS_ON_FILE,
    ProbeOpenAnswer,
    ProbeOpenQuestion,
    ProbeReadAnswer,
    ProbeReadQuestion,
    ProbeRunQuestion,
    ProbeStartQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records.directory import read_json, write_json
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.network import netns

_RESTART_SECONDS = 5.0
_log = logging.getLogger(__name__)


class _SavedRunJson(TypedDict):
    """The content of `ALWAYS_ON_FILE`."""

    plan: ProbeStartQuestion
    ports: dict[str, int]


@dataclass
class _OpenRun:
    """A run from its first question until `close`. Its sockets belong to it."""

    receivers: dict[str, socket.socket] = field(default_factory=dict)
    closed: threading.Event = field(default_factory=threading.Event)
    deadline: threading.Timer | None = None
    probing: NodeProbeRun | None = None
    problem: str = "probing has not been started on this node"

    def start(self, plan: ProbeStartQuestion) -> NodeProbeRun:
        self.probing = NodeProbeRun(plan, [self.receivers[nic["name"]] for nic in plan["nics"]])
        return self.probing

    def start_again(self, plan: ProbeStartQuestion, ports: dict[str, int]) -> None:
        """Start with the ports that the other nodes know, or else note the problem."""
        for nic in plan["nics"]:
            name = nic["name"]
            if name not in self.receivers:
                try:
                    self.receivers[name] = open_receiver(name, nic["address"], ports[name])
                except OSError as error:
                    self.problem = f"{name}, {nic['address']}, port {ports[name]}: {error.strerror}"
                    return
        try:
            self.start(plan)
        except OSError as error:
            self.problem = str(error)

    def close(self) -> None:
        self.closed.set()
        if self.deadline:
            self.deadline.cancel()
        if self.probing:
            self.probing.stop()
        for receiver in self.receivers.values():
            receiver.close()


_runs: dict[str, _OpenRun] = {}
_lock = threading.RLock()


def open_run(node: str, settings: Settings, question: ProbeOpenQuestion) -> ProbeOpenAnswer:
    run = _OpenRun()
    errors = {}
    for nic, address in question["nics"].items():
        try:
            run.receivers[nic] = open_receiver(nic, address)
        except OSError as error:
            errors[nic] = str(error.strerror)
    ports = {nic: receiver.getsockname()[1] for nic, receiver in run.receivers.items()}
    with _lock:
        stop_run(node, settings, question)
        _runs[question["run"]] = run
        run.deadline = threading.Timer(question["seconds"], stop_run, [node, settings, question])
        run.deadline.daemon = True
        run.deadline.start()
    return {"ports": ports, "errors": errors}


def start_run(_node: str, settings: Settings, question: ProbeStartQuestion) -> NoAnswer:
    with _lock:
        run = _find(question)
        try:
            probing = run.start(question)
        except OSError as error:
            raise NotProbingError(why=str(error)) from error
        if question["run"] != ALWAYS_ON:
            threading.Thread(target=probing.serve, name="probes", daemon=True).start()
            return {}
        ports = {nic: receiver.getsockname()[1] for nic, receiver in run.receivers.items()}
        write_json(settings.state_dir / ALWAYS_ON_FILE, _SavedRunJson(plan=question, ports=ports))
        assert run.deadline
        run.deadline.cancel()
        threading.Thread(
            target=_keep_probing, args=(run, question, ports), name="probes", daemon=True
        ).start()
    return {}


def read_run(_node: str, _settings: Settings, question: ProbeReadQuestion) -> ProbeReadAnswer:
    with _lock:
        run = _find(question)
    probing = run.probing
    if probing is None:
        raise NotProbingError(why=run.problem)
    answer = probing.read(question)
    answer["pod_network"] = netns.in_pod_network()
    return answer


def stop_run(_node: str, settings: Settings, question: ProbeRunQuestion) -> NoAnswer:
    with _lock:
        if question["run"] == ALWAYS_ON:
            (settings.state_dir / ALWAYS_ON_FILE).unlink(missing_ok=True)
        run = _runs.pop(question["run"], None)
        if run:
            run.close()
    return {}


def _find(question: ProbeRunQuestion) -> _OpenRun:
    if question["run"] not in _runs:
        raise NotProbingError(why="the node's agent does not know this probe run")
    return _runs[question["run"]]


def resume_always_on(settings: Settings) -> None:
    """Go on with the run that was always on before this agent started."""
    try:
        saved: _SavedRunJson = read_json(settings.state_dir / ALWAYS_ON_FILE)
        arguments = _runs.setdefault(ALWAYS_ON, _OpenRun()), saved["plan"], saved["ports"]
    except (CwError, LookupError, TypeError) as error:
        _log.warning("%s can't be used, so this node does not probe: %s", ALWAYS_ON_FILE, error)
    else:
        threading.Thread(target=_keep_probing, args=arguments, name="probes", daemon=True).start()


def _keep_probing(run: _OpenRun, plan: ProbeStartQuestion, ports: dict[str, int]) -> None:
    """Keep a prober running. After a boot, NICs may appear later than the agent starts."""
    while True:
        with _lock:
            if not run.probing and not run.closed.is_set():
                run.start_again(plan, ports)
        if run.probing:
            run.probing.serve()
            with _lock:
                run.probing = None
                run.problem = "its cw-prober has ended"
                while run.receivers:  # a NIC may have been replaced
                    _, receiver = run.receivers.popitem()
                    receiver.close()
        if run.closed.wait(_RESTART_SECONDS):
            return
