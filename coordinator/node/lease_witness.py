"""The agent as a witness of leases: it keeps their state on disk, renews them for guards, and answers
coordinators.

A tree with a lease runs only while a majority of witnesses keeps granting its guard's requests for renewal
(docs/internals/leases.md). Each new lease of a job has a higher serial number, and a secret key that signs
requests and grants.

What a witness knows of one job is a `LeaseState`, which messages and files call a `book`. It is immutable:
its methods return the next state, or None to refuse. Its `holders` are the guards that have got a grant.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_renewals import Renewal
from cw_snapshot.coordinator.protocol.lease_rules import LONGEST_TERM, Lease, LeaseHolder, LeaseState
from cw_snapshot.coordinator.protocol.messages.records import lease_json
from cw_snapshot.coordinator.protocol.messages.topics import (
    ANY_LEASE,
    LeaseAnswer,
    LeaseQuestion,
    RenewalsAnswer,
    RenewalsJson,
    RenewalsQuestion,
)
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_json,
    write_json,
)
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.records import LeaseStateJson

_log = logging.getLogger(__name__)
_SCHEMA = "cw-snapshot/lease-book/1"
_FORGET_SECONDS = 7 * 86400


@dataclass(slots=True)
class _WitnessedJob:
    state: LeaseState
    since: float
    """The time (CLOCK_BOOTTIME) at which this witness loaded or created its state of the job's leases. A
    guard that has not renewed since is assumed to have renewed then, because times of renewals are lost when
    the agent restarts.
    """
    admitted: dict[int, float] = field(default_factory=dict)
    """By a lease's serial number, when a coordinator first asked us to admit it."""
    granted: dict[str, float] = field(default_factory=dict)
    """By guard, when we last granted it a renewal."""
    sent: dict[str, float] = field(default_factory=dict)
    """By guard, when it sent that request, by its own clock."""

    @property
    def silence(self) -> dict[str, float]:
        """By guard, the seconds since its last renewal."""
        now = lease_renewals.now()
        return {guard: now - self.granted.get(guard, self.since) for guard in self.state.holders}


class LeaseWitness:
    """The lease state of all jobs that this node witnesses. Thread-safe."""

    def __init__(self, node: str, state_dir: Path) -> None:
        self._node = node
        self._folder = state_dir / "leases"
        self._lock = runtime.new_lock()
        self._jobs: dict[str, _WitnessedJob] = {}
        self._swept_at = lease_renewals.now()
        self._warned: set[str] = set()
        for path in self._folder.glob("*.json"):
            try:
                self._load(path.stem)
            except StateDamagedError as error:
                _log.warning("warning: %s", error.message)

    def renew(self, datagrams: Sequence[bytes]) -> list[bytes | None]:
        """Handle lease guards' UDP requests to renew their leases. Return for each the signed datagram that
        grants it, or None to refuse.

        A new guard must be on disk before it gets a grant. All new guards of a job share one write, since the
        file lists every guard, and those of thousands of nodes start together.
        """
        with self._lock:
            requests = [self._verify(datagram) for datagram in datagrams]
            self._record_new_guards([request for request in requests if request])
            grants = [self._grant(request) if request else None for request in requests]
            self._sweep()
            return grants

    def _record_new_guards(self, requests: Sequence[Renewal]) -> None:
        """Save the guards that may renew and are not on disk yet, with one write for each job."""
        states: dict[str, LeaseState] = {}
        for request in requests:
            state = states.get(request.job, self._jobs[request.job].state)
            granting_state = state.grant(request.serial, request.guard, request.tree, request.node)
            states[request.job] = granting_state or state  # a refusal changes nothing
        for name, state in states.items():
            try:
                self._save(name, self._jobs[name], state)
            except (OSError, CwError) as error:  # the guards that are on disk still get their grants
                if name not in self._warned:
                    self._warned.add(name)
                    _log.warning(
                        "warning: this witness grants no lease to newly started trees of job %s: %s",
                        name,
                        error,
                    )

    def _verify(self, datagram: bytes) -> Renewal | None:
        request = lease_renewals.verify_renewal(datagram, lease_renewals.ASK, self._key)
        return request if request and request.witness == self._node else None

    def _grant(self, request: Renewal) -> bytes | None:
        """Return the grant of a request, if the state that is on disk allows it without a change."""
        job = self._jobs[request.job]
        granting_state = job.state.grant(request.serial, request.guard, request.tree, request.node)
        if granting_state is None:  # the guard may not renew
            return None
        if granting_state is not job.state:  # the guard is not on disk
            return None
        if request.sent <= job.sent.get(request.guard, 0):  # a replay is no sign of life
            return None
        job.granted[request.guard] = lease_renewals.now()
        job.sent[request.guard] = request.sent
        return request.signed(lease_renewals.GRANT, job.state.leases[-1].key)

    def answer(self, question: LeaseQuestion) -> LeaseAnswer:
        """Make the change that the coordinator asks for, if any, and return the state of the job's leases.

        - `admit`: accept a new lease. `gone` lists earlier guards whose trees are known to have ended.
        - `fence`: never again renew the leases up to this serial number.
        - `withdraw`: forget the lease that a failed operation had obtained.
        - `void`: note that the job has begun again without a lease, so its leases prove nothing about it.
        """
        name = check_name("job id", question["job"])
        with self._lock:
            self._sweep()
            job = self._load(name)
            state = job.state
            if "admit" in question:
                lease = Lease(**question["admit"])
                state = state.admit(lease, set(question["gone"]), job.silence) or state
                job.admitted.setdefault(lease.serial, lease_renewals.now())
            elif "fence" in question:
                state = state.fence(question["fence"])
            elif "withdraw" in question:
                state = state.withdraw(question["withdraw"])
            elif "void" in question and state.leases:
                covers_newest_lease = (
                    question["void"] == ANY_LEASE or question["void"] >= state.leases[-1].serial
                )
                state = replace(state, void=state.void or covers_newest_lease)
            self._save(name, job, state)
            # The ages are measured before `silence` is. `WitnessReply.renewed` relies on that order.
            ages = [
                lease_renewals.now() - job.admitted.get(lease.serial, job.since) for lease in state.leases
            ]
            return {"book": _state_json(state), "silence": job.silence, "ages": ages}

    def renewals(self, names: Sequence[str]) -> dict[str, RenewalsJson]:
        """Return the newest lease of each of these jobs that has one here, and when it was renewed."""
        with self._lock:
            now = lease_renewals.now()
            jobs = {name: self._jobs[name] for name in names if name in self._jobs}
            return {
                name: renewals_json(
                    job.state, {guard: now - granted_at for guard, granted_at in job.granted.items()}
                )
                for name, job in jobs.items()
                if job.state.leases
            }

    def _key(self, name: str) -> str | None:
        """Return the signing key of the job's lease that this witness still renews; None if there is none."""
        lease = self._jobs[name].state.current if name in self._jobs else None
        return lease.key if lease else None

    def _path(self, name: str) -> Path:
        return self._folder / f"{name}.json"

    def _load(self, name: str) -> _WitnessedJob:
        """Return this witness's state of a job's leases, from its file if it is not loaded yet.

        :raises StateDamagedError: the file can't be read. A witness that has forgotten its grants must not
            answer.
        """
        if name in self._jobs:
            return self._jobs[name]
        document = read_json(self._path(name))
        if document is None:
            return _WitnessedJob(LeaseState(), lease_renewals.now())  # `_save` keeps it once it changes
        try:
            if document["schema"] != _SCHEMA:
                raise StateDamagedError(path=self._path(name), why=f"its schema is not {_SCHEMA}")
            self._jobs[name] = _WitnessedJob(lease_state_of(document), lease_renewals.now())
        except (KeyError, TypeError, AttributeError) as error:
            raise StateDamagedError(path=self._path(name), why=repr(error)) from error
        return self._jobs[name]

    def _save(self, name: str, job: _WitnessedJob, state: LeaseState) -> None:
        if state != job.state:
            make_private_dir(self._folder)
            write_json(self._path(name), {"schema": _SCHEMA, **_state_json(state)})
            job.state = state
            self._jobs[name] = job

    def _sweep(self) -> None:
        """Delete this witness's lease state of jobs that have not renewed for a week. A job that still renews
        is kept even if the system clock jumps.
        """
        if lease_renewals.now() - self._swept_at < 2 * LONGEST_TERM:
            return
        previous_sweep = self._swept_at
        self._swept_at = lease_renewals.now()
        for name, job in list(self._jobs.items()):
            with dropping(OSError):
                # The file's modification time records the job's last activity, also across the agent's
                # restarts.
                activity_times = (*job.granted.values(), *job.admitted.values())
                if any(time > previous_sweep for time in activity_times):
                    os.utime(self._path(name))
                elif runtime.time() - self._path(name).stat().st_mtime > _FORGET_SECONDS:
                    self._path(name).unlink()
                    del self._jobs[name]


def renewals_json(state: LeaseState, renewed: Mapping[str, float]) -> RenewalsJson:
    """Describe the newest lease of a state, which must have one, and when its trees last renewed it.

    :param renewed: by guard, the seconds since a renewal that the witness has seen.
    """
    lease = state.leases[-1]
    silence = {str(tree): round(seconds, 2) for tree, seconds in state.by_tree(lease, renewed).items()}
    return RenewalsJson(
        incarnation=lease.incarnation, started=lease.started, witnesses=list(lease.witnesses), silence=silence
    )


def _state_json(state: LeaseState) -> LeaseStateJson:
    return {
        "leases": list(map(lease_json, state.leases)),
        "holders": {
            guard: {"serial": holder.serial, "tree": holder.tree, "node": holder.node, "term": holder.term}
            for guard, holder in state.holders.items()
        },
        "fenced": state.fenced,
        "void": state.void,
    }


def lease_state_of(document: LeaseStateJson) -> LeaseState:
    return LeaseState(
        tuple(Lease(**lease) for lease in document["leases"]),
        {guard: LeaseHolder(**holder) for guard, holder in document["holders"].items()},
        document["fenced"],
        document["void"],
    )


@cache
def witness_of(node: str, state_dir: Path) -> LeaseWitness:
    """Return the agent's only `LeaseWitness`, which the first call creates. The agent makes that call before
    it starts any threads, so two can't be created.
    """
    return LeaseWitness(node, state_dir)


def answer(node: str, settings: Settings, question: LeaseQuestion) -> LeaseAnswer:
    """Answer the coordinator's question `lease`: return this witness's state of a job's leases, after making
    the requested change, if any, such as accepting a new lease.
    """
    return witness_of(node, settings.state_dir).answer(question)


def renewals(node: str, settings: Settings, question: RenewalsQuestion) -> RenewalsAnswer:
    """Answer the coordinator's question `lease-renewals`: return which leases this witness renews."""
    return {"jobs": witness_of(node, settings.state_dir).renewals(question["jobs"])}
