"""Runs each job of a plan and its twin side by side, through the same events, and then asks the oracle."""

from __future__ import annotations

import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from cw_snapshot.storage.catalog.repository import Repository
from tests.support.simulation.cluster import document_of
from tests.support.simulation.repository import backend
from tests.support.simulation.scenario import _wait_for
from tests.support.simulation.scheduler import EPOCH, Machine, Process, ViolationError, scheduler
from tests.support.simulation.store import store
from tests.support.simulation.twins import trees
from tests.support.simulation.twins.cluster import TwinCluster
from tests.support.simulation.twins.job import Interruption, JobCopy
from tests.support.simulation.twins.oracle import differences
from tests.support.simulation.twins.plan import End, Episode, Trouble, TwinPlan
from tests.support.simulation.twins.repository import link
from tests.support.simulation.twins.requests import request_faults

_SETTLES_WITHIN = 8.0
"""The seconds in which a new runner has told the nodes which jobs to protect."""
_LONGEST_WAITS = 1500.0
"""A job may end so much later than its work alone would take. That allows for two `resume_wait`."""
_EXPLAINS_WITHIN = 45.0
"""The outcomes of pods reach the status by way of the leading runner, which looks every 20 s."""
_FLAKY_SECONDS = 90.0


class TwinScenario(ABC):
    """A subclass supplies the scheduler. It calls `replace_trees` after its own replacements."""

    def __init__(self, plan: TwinPlan, cluster: TwinCluster) -> None:
        self._plan = plan
        self._cluster = cluster
        self.struck = Counter[str]()
        self._ours = [JobCopy(f"job{number}", kind, plan) for number, kind in enumerate(plan.jobs)]
        self._twins = [JobCopy(f"twin{number}", kind, plan) for number, kind in enumerate(plan.jobs)]
        self._troubles: dict[JobCopy, Trouble] = {}
        self._unresolved: list[Interruption] = []
        """Those of our jobs after which the job has neither run again nor ended."""
        self._open_questions = 0
        self._director: Process
        self._events: dict[End, Callable[[Interruption], None]] = {
            End.PREEMPTION: self._preempt,
            End.NODE_DEATH: self._kill_node,
        }
        """What each event does, without blocking. A subclass adds the others that its plans have."""
        link.upload_seconds = plan.upload_seconds
        trees.copies.update({copy.folder: copy for copy in self._ours})

    # -- the scheduler's part -----------------------------------------------------------

    @abstractmethod
    def _submit(self, copy: JobCopy, *, is_protected: bool) -> None:
        """Give the scheduler a job, or its twin. Set `arrange_restart`, and `final_state` at its end."""

    @abstractmethod
    def _preempt(self, interruption: Interruption) -> None:
        """Give the job its notice. This must not block."""

    def _lose_node(self, interruption: Interruption, machine: Machine) -> None:  # noqa: B027
        """Let the scheduler notice in time that a machine is off. This must not block."""

    @abstractmethod
    def _id_in_status(self, copy: JobCopy) -> str:
        """Return the job's `id` in the `fleet` of `cluster status`."""

    def _machine_of(self, interruption: Interruption) -> Machine:
        """Return the node that an event strikes. Only the scheduler knows those of tasks that still wait."""
        ranks = sorted(interruption.attempt.ranks, key=lambda rank: rank.number)
        return ranks[interruption.episode.rank % len(ranks)].machine

    def _tick_scheduler(self) -> None:  # noqa: B027
        """Is called every second."""

    # -- the run ------------------------------------------------------------------------

    def run(self) -> None:
        """Run the plan to its end, or until `scheduler.failure` is set."""
        self._director = scheduler.start_process(Machine("", "127.77.2.1"), "scenario", self._main)
        scheduler.run(lambda: not self._director.alive)

    def _main(self) -> int:
        self._cluster.set_up()
        trees.note_commits(Repository.open(backend, []))
        trees.note_counts()
        self._tick()
        scheduler.sleep(0.1)
        self._cluster.start_daemon(self._cluster.heads[0])
        scheduler.sleep(_SETTLES_WITHIN)
        copies = [*self._ours, *self._twins]
        for copy in copies:
            copy.begin_trouble = partial(self._begin_trouble, copy)
            copy.strike = self._strike
            if copy in self._ours:
                copy.ask_status = self._ask_if_protected
            self._submit(copy, is_protected=copy in self._ours)

        def is_over() -> bool:
            have_ended = all(copy.final_state or (copy.hold and copy in self._twins) for copy in copies)
            return have_ended and not (self._unresolved or self._open_questions)

        _wait_for(is_over, self._plan.length + _LONGEST_WAITS, every=1)
        lines = [line for pair in zip(self._ours, self._twins, strict=True) for line in differences(*pair)]
        for twin in self._twins:
            if twin.overlaps or not (twin.final_state or twin.hold):
                lines.insert(0, f"defect: {twin.name} has run twice, or has not ended")
        if lines:
            raise ViolationError("\n".join(lines))
        return 0

    def _tick(self) -> None:
        for copy in (*self._ours, *self._twins):
            copy.tick()
            while copy.is_past_all_events and not self._open_questions:
                copy.tick()
        self._tick_scheduler()
        store.expire_holds()
        for interruption in list(self._unresolved):
            self._resolve(interruption)
        scheduler.after(1, self._tick)

    # -- events -------------------------------------------------------------------------

    def _strike(self, interruption: Interruption) -> None:
        episode = interruption.episode
        attempt = interruption.attempt
        if attempt.copy in self._ours:
            self.struck.update([episode.end.value, episode.trouble.value])
            if episode.phase:
                self.struck[f"in the phase {episode.phase.name}"] += 1
            else:
                self._unresolved.append(interruption)
            if episode.trouble is Trouble.REQUESTS_FAIL:
                request_faults.away_until = scheduler.now + episode.away
            if episode.trouble is Trouble.REQUESTS_FAIL_ONCE:
                request_faults.flaky_until = scheduler.now + _FLAKY_SECONDS
            if episode.trouble is Trouble.AGENT_DIES:
                machine = self._machine_of(interruption)
                scheduler.after(episode.delay, partial(self._kill_daemon, machine))
                restart = partial(self._cluster.start_daemon, machine)
                scheduler.after(episode.delay + episode.agent_away, restart)
        self._events[episode.end](interruption)

    def _kill_node(self, interruption: Interruption) -> None:
        machine = self._machine_of(interruption)
        self._cluster.power_off(machine)
        self._lose_node(interruption, machine)

    def _power_cycle(self, machine: Machine, seconds: float, when_back: Callable[[], object]) -> None:
        """Reboot a node, of the job or of its twin."""

        def power_on() -> None:
            if machine in self._cluster.nodes:
                self._cluster.power_on(machine)
                machine.booted = max(machine.booted, scheduler.now - seconds / 2)  # not before its crash
            else:
                machine.up = True
                machine.boots += 1
            when_back()

        if machine.up:
            self._cluster.power_off(machine)
            scheduler.after(seconds, power_on)

    def _kill_daemon(self, machine: Machine) -> None:
        daemon = self._cluster.daemon(machine)
        if daemon:
            scheduler.note(f"{daemon} is killed", "fault")
            scheduler.end_process(daemon, -signal.SIGKILL)

    def _begin_trouble(self, copy: JobCopy, episode: Episode) -> None:
        if episode.trouble is Trouble.CHANGED_ARGUMENTS:
            copy.arguments = f"--rate={episode.step}"
        if copy in self._ours and episode.trouble is not Trouble.NONE:
            scheduler.note(f"{copy.name}: {episode.trouble}", "fault")
            self._troubles[copy] = episode.trouble
            self._apply_troubles()

    def _apply_troubles(self) -> None:
        troubles = self._troubles.values()
        link.slowdown = self._plan.slowdown if Trouble.SLOW_STORE in troubles else 1.0
        backend.is_full = Trouble.FULL_STORE in troubles
        for failing, trouble in (
            (trees.failing_takes, Trouble.TAKES_FAIL),
            (trees.failing_restores, Trouble.RESTORES_FAIL),
        ):
            failing.clear()
            failing.update(copy for copy in self._troubles if self._troubles[copy] is trouble)
        if Trouble.NO_RUNNER in troubles:
            self._kill_daemon(self._cluster.heads[0])
        else:
            self._cluster.start_daemon(self._cluster.heads[0])

    def _resolve(self, interruption: Interruption) -> None:
        """End an episode's trouble once its job runs again, or has ended for good."""
        copy = interruption.attempt.copy
        later = (attempt for attempt in copy.attempts if (attempt.began_at or 0) > interruption.at)
        successor = next(later, None)
        if copy.hold and self._troubles.get(copy) is Trouble.NO_RUNNER:  # only a runner releases it
            del self._troubles[copy]
            self._apply_troubles()
        if not (successor or copy.final_state):
            return
        self._unresolved.remove(interruption)
        if self._troubles.get(copy) is interruption.episode.trouble:
            del self._troubles[copy]
            self._apply_troubles()
        is_resumed = successor and successor.is_resumed
        self.struck["resumed" if is_resumed else "started anew" if successor else "ended"] += 1
        # A status that waits for a dead node may answer only after the job has started again.
        may_be_protected = interruption.was_protected or not interruption.has_status
        if may_be_protected and not (is_resumed or interruption.attempt.has_submitted_successor):
            self._in_background(partial(self._ask_for_explanation, interruption))

    # -- the product's status -----------------------------------------------------------

    def _in_background(self, ask: Callable[[], None]) -> None:
        def work() -> None:
            ask()
            self._open_questions -= 1

        self._open_questions += 1
        scheduler.start_thread(work, self._director)

    def _status(self) -> dict[str, Any]:
        command = self._cluster.start_command(self._cluster.heads[0], ["cluster", "status", "--json"])
        scheduler.wait_for_exit(command)
        return document_of(command)

    def _listed_job(self, status: dict[str, Any], copy: JobCopy) -> dict[str, Any] | None:
        jobs = (status.get("fleet") or {}).get("jobs", ())
        return next((job for job in jobs if job["id"] == self._id_in_status(copy)), None)

    def _ask_if_protected(self, interruption: Interruption) -> None:
        def ask() -> None:
            copy = interruption.attempt.copy
            job = self._listed_job(self._status(), copy)
            interruption.was_protected = job is not None and not job["code"]
            interruption.has_status = True
            self.struck["called protected"] += interruption.was_protected
            scheduler.note(
                f"{copy.name} is {(job['code'] or 'protected') if job else 'not listed'}", "status"
            )

        self._in_background(ask)

    def _ask_for_explanation(self, interruption: Interruption) -> None:
        copy = interruption.attempt.copy
        for pause in (0, *[_EXPLAINS_WITHIN / 3] * 3):
            if interruption.explanation:
                break
            scheduler.sleep(pause)
            status = self._status()
            causes = [
                f"{setback['outcome']} ({setback['cause']})"
                for setback in status.get("setbacks", ())
                if setback["job"] in copy.ids and setback["at"] >= EPOCH + interruption.at
            ]
            job = self._listed_job(status, copy)
            interruption.explanation = (job and job["started_anew"]) or ", ".join(causes)
        scheduler.note(f"{copy.name} has not resumed: {interruption.explanation or 'no cause'}", "status")
