"""The part of `recover` that brings a job to the step of the death (docs/internals/same-step.md).

Invariant: whatever fails here, the job is left with the rollback that it would have had without this.

Restored ranks compute a few steps until they learn what to skip.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from threading import Thread

from cw_snapshot.coordinator.cluster.agents import Cluster, answers_of, ask_each
from cw_snapshot.coordinator.cluster.hook_states import hook_states, note_refusal
from cw_snapshot.coordinator.host.signals import causing_signal, raise_if_interrupted
from cw_snapshot.coordinator.protocol.messages import same_step as asked
from cw_snapshot.coordinator.protocol.messages.same_step import (
    HookAnswer,
    RescueAnswer,
    StoredReplayPlan,
    wants_same_step,
)
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, JobQuestion, QuestionT, Topic
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan, needed_groups
from cw_snapshot.storage.format.commit import Commit

_QUICK, _STOPPING, _COPYING = timedelta(seconds=30), timedelta(minutes=2), timedelta(minutes=30)
RESCUE_LIMIT = _STOPPING + _COPYING
_STALL = timedelta(minutes=15)
"""How long a replay may make no step before `recover` stops watching it."""
_POLL_SECONDS, _QUESTIONS_PER_SECOND = 0.2, 200


class ReplayBrokenError(Exception):
    """The job does not go on from its replay, as when it loses a node in it. The recovery starts over."""


class ReplayRefusedError(ReplayBrokenError):
    """A rank has refused the replay, or has failed in it."""


class _RefusedBeforeError(RollbackNeededError):
    """The replay of the same rescue has been refused."""


@dataclass(slots=True)
class SameStepReport:
    """The field `same_step` of a recovery's report (docs/reference/json.md)."""

    step: int | None = None
    skipped_steps: int = 0
    computed_steps: int = 0
    steps_lost: int | None = None
    reason: str = ""


def has_hook(commit: Commit) -> bool:
    return wants_same_step((summary_of(commit).get("cluster_job") or {}).get("labels", {}))


class SameStepRecovery:
    """One try to bring a job back to the step at which it lost a node."""

    def __init__(self, job: str, cluster: Cluster, awake: Sequence[str]) -> None:
        self._job, self._cluster, self._awake = job, cluster, awake
        self.report = SameStepReport()
        self.installed_at: float | None = None
        """When all ranks had the rescued state."""
        self._kept: StoredReplayPlan | None = None
        self._holders: dict[str, list[str]] = defaultdict(list)
        """The nodes that have each file of the rescue."""
        self._ports: dict[str, int] = {}
        self._key = secrets.token_hex(32)
        self._early: Future[None] = Future()
        self._refusal = ""
        """Why the replay that this rollback follows was refused."""

    @property
    def target(self) -> int | None:
        """The step that the job is to get back; None if the recovery is a rollback."""
        return self._kept["plan"]["target"] if self._kept else None

    def _ask(
        self, topic: Topic[QuestionT, AnswerT], questions: Mapping[str, QuestionT], limit: timedelta
    ) -> dict[str, AnswerT | CwError]:
        with self._cluster.connect(list(questions)) as clients:
            return ask_each(topic, {node: (clients[node], one) for node, one in questions.items()}, limit)

    def give_up(self, error: Exception) -> None:
        """Make this recovery a rollback, with `error` as its reason."""
        if isinstance(error, CwError) and causing_signal(error):
            raise error
        if isinstance(error, _RefusedBeforeError):
            self._refusal = str(error)
        self._kept, self.report.reason = None, error.message if isinstance(error, CwError) else str(error)

    def rescue(self, survivors: Iterable[tuple[str, int]], snapshot: str) -> None:
        """Get journals and tensors out of the survivors, or find those of an earlier rescue.

        The survivors never train again, so call this only once it is certain that they will be ended.

        :param survivors: the node and number of each tree that runs.
        """
        job, number, trees = self._job, secrets.randbits(48) + 1, dict[str, list[int]]()
        for node, tree in survivors:
            trees.setdefault(node, []).append(tree)
        try:
            wanted = {
                n: asked.RescueQuestion(job=job, number=number, trees=trees.get(n, [])) for n in self._awake
            }
            answers = self._ask(asked.RESCUE, wanted, _STOPPING)
            self._kept = kept = _choose(answers, trees, number, snapshot)
            for node, answer in answers.items():
                for one in () if isinstance(answer, CwError) else answer["kept"]:
                    self._note_files(node, one["files"] if one["number"] == kept["number"] else [])
            if kept["number"] == number:
                saving = {n: asked.SaveQuestion(job=job, kept=kept, trees=t) for n, t in trees.items()}
                for node, saved in self._ask(asked.SAVE, saving, _COPYING).items():
                    if isinstance(saved, CwError):  # another donor may do
                        self.report.reason = f"{node}: {saved.message}"
                    self._note_files(node, [] if isinstance(saved, CwError) else saved["files"])
            self._sources("", range(len(kept["plan"]["groups"])))
            self.report.reason = ""
        except (RollbackNeededError, CwError) as error:
            self.give_up(error)

    def begin_copy(self, nodes: Sequence[str]) -> None:
        """Begin to copy what was rescued to the job's next `nodes`, so that it arrives during the restore."""
        if (kept := self._kept) is None:
            return
        holders = {node for holding in self._holders.values() for node in holding}
        offer = asked.OfferQuestion(job=self._job, number=kept["number"], key=self._key)
        try:
            offers = answers_of(self._ask(asked.OFFER, dict.fromkeys(holders, offer), _QUICK))
        except CwError as error:
            self.give_up(error)
            return
        self._ports = {node: one["port"] for node, one in offers.items()}
        # Most launchers number the ranks in the order of the trees. `hand_over` gets what is lacking.
        share = len(kept["plan"]["groups"]) // len(nodes)
        ranks = [range(tree * share, (tree + 1) * share) for tree in range(len(nodes))]
        # With the journals of its neighbour too, so that the rescue outlives another death.
        likely = {
            node: self._sources(node, ranks[tree]) | self._sources(node, ranks[tree - 1], tensors=False)
            for tree, node in enumerate(nodes)
        }

        def copy() -> None:
            try:
                with suppress(CwError):
                    self._fetch(likely)
            finally:
                self._early.set_result(None)

        Thread(target=copy, name="rescue", daemon=True).start()

    def _note_files(self, node: str, files: Iterable[str]) -> None:
        for name in files:
            self._holders[name].append(node)

    def _sources(self, node: str, ranks: Iterable[int], *, tensors: bool = True) -> dict[str, str]:
        """Return the files that some ranks need, each with the node from which `node` gets it."""
        assert self._kept is not None
        found = {}
        for rank in ranks:
            journal = f"journal-{rank}" if f"journal-{rank}" in self._holders else f"mirror-{rank}"
            groups = needed_groups(self._kept["plan"], rank) if tensors else ()
            for name in (journal, *(f"tensors-{group}" for group in groups)):
                if not (holders := self._holders.get(name)):
                    what = "journal" if name == journal else "state"
                    raise RollbackNeededError(
                        self.report.reason or f"no living node has the {what} of rank {rank}"
                    )
                found[name] = holders[hash(node) % len(holders)]  # so that spares use different donors
        return found

    def _fetch(self, sources: Mapping[str, Mapping[str, str]]) -> None:
        """Have each node get its files, as :meth:`_sources` names them."""
        assert self._kept is not None
        hosts = {node: self._cluster.address(node).rpartition(":")[0].strip("[]") for node in self._ports}
        questions = {
            node: asked.FetchQuestion(
                job=self._job,
                number=self._kept["number"],
                key=self._key,
                kept=self._kept,
                sources={name: (hosts[at], self._ports[at]) for name, at in own.items()},
            )
            for node, own in sources.items()
        }
        answers_of(self._ask(asked.FETCH, questions, _COPYING))

    def hand_over_recorded(self, jobs: ClusterJobStore) -> ClusterJob | None:
        """Do :meth:`hand_over` under the job's lock, since a take must not stop ranks that have begun to
        skip. Return the job's record, or None if the lock can't be had.
        """
        try:
            with jobs.lock(self._job):
                if job := jobs.find(self._job):
                    self.hand_over(job)
                if job and self._refusal:
                    note_refusal(jobs, job, self._refusal)
                return job
        except CwError as error:
            if self._kept:
                self.give_up(error)
            return None

    def hand_over(self, job: ClusterJob) -> None:
        """Give the plan to the restored job, which computes its steps until then. No take may be running."""
        if (kept := self._kept) is None:
            return
        self._early.result()
        try:
            states = answers_of(hook_states(job, self._cluster))
            if sum(len(one["ranks"]) for one in states.values()) < len(kept["plan"]["groups"]):
                raise RollbackNeededError("the snapshot was taken before the job's first step")
            ranks = defaultdict[str, list[int]](list)  # a node may have several containers of the job
            for tree, state in states.items():
                ranks[job.nodes[tree]] += state["ranks"]
            self._fetch({node: self._sources(node, own) for node, own in ranks.items()})
            with self._cluster.connect(list(ranks)) as clients:
                orders = {
                    tree: (clients[node], asked.ReplayQuestion(job=job.id, tree=tree, kept=kept))
                    for tree, node in enumerate(job.nodes)
                }
                answers_of(ask_each(asked.REPLAY, orders, _QUICK))
        except (RollbackNeededError, CwError) as error:
            self.give_up(error)

    def _is_proven(self, states: Sequence[HookAnswer]) -> bool:
        """Return whether the replay is over and right, and note when the rescued state was installed.

        :raises ReplayBrokenError: the job does not go on.
        """
        if why := next((state["refusal"] for state in states if state["refusal"]), ""):
            raise ReplayRefusedError(why)
        phases = {phase for state in states for phase in state["phases"]}
        running = [state["runs"] for state in states]
        if phases <= {"proving", "proven"}:
            self.installed_at = self.installed_at or time.time()
        if phases <= {"proven", "computed"}:
            return True
        if self.installed_at:
            return not any(running)  # a job that ends with its next step has no later one to be proven by
        if not all(running):
            raise ReplayBrokenError("some of the job's processes have ended during the same-step replay")
        return False

    def await_proof(self, job: ClusterJob, is_lost: Callable[[], bool]) -> None:
        """Wait until the replay is proven, fill in the report, and delete the rescue.

        :param is_lost: says whether the job has lost a tree, when a node does not answer.
        :raises ReplayBrokenError: the job does not go on.
        """
        step = -1
        deadline = time.monotonic() + _STALL.total_seconds()
        pause = 0.0
        while self._kept:
            raise_if_interrupted()
            time.sleep(pause)
            pause = _POLL_SECONDS + len(job.nodes) / _QUESTIONS_PER_SECOND
            try:
                states = list(answers_of(hook_states(job, self._cluster)).values())
            except CwError as error:
                if is_lost() or time.monotonic() > deadline:
                    raise ReplayBrokenError(error.message) from error
                continue
            if self._is_proven(states):
                self._note_outcome(self._kept, states)
                break
            slowest = min(state["step"] for state in states)
            if slowest != step:
                step = slowest
                deadline = time.monotonic() + _STALL.total_seconds()
            elif time.monotonic() > deadline:
                self.report.reason = (
                    f"the replay has stalled at step {step} and is not verified; see the job's log"
                )
                return
        self._ask(asked.DROP, dict.fromkeys(self._awake, JobQuestion(job=job.id)), _QUICK)

    def _note_outcome(self, kept: StoredReplayPlan, states: Sequence[HookAnswer]) -> None:
        plan, report, first = kept["plan"], self.report, max(one["first_skipped"] for one in states)
        report.step, report.steps_lost = plan["target"], max(0, kept["newest_step"] - plan["target"])
        report.skipped_steps = plan["target"] - first + 1 if first else 0
        taken_at = max(one["taken_at"] for one in states)
        report.computed_steps = max(0, plan["target"] - report.skipped_steps - taken_at)
        if not first:
            report.steps_lost, report.reason = (
                None,
                f"the job had reached step {plan['target']} before it could skip any step",
            )
        elif plan["start"] > taken_at:
            report.reason = f"step {plan['start']} can't be skipped: {plan['why_start']}"


def _earlier_plans(answers: Sequence[RescueAnswer], snapshot: str) -> list[StoredReplayPlan]:
    """Return the plans of unfinished recoveries from this snapshot.

    :raises _RefusedBeforeError: a rank has refused one, and would again.
    """
    earlier = [kept for answer in answers for kept in answer["kept"] if kept["snapshot"] == snapshot]
    if refusal := next((kept["refusal"] for kept in earlier if kept["refusal"]), ""):
        raise _RefusedBeforeError(refusal)
    return [
        StoredReplayPlan(
            number=kept["number"], snapshot=snapshot, plan=kept["plan"], newest_step=kept["newest_step"]
        )
        for kept in earlier
    ]


def _choose(
    answers: Mapping[str, RescueAnswer | CwError], survivors: Collection[str], number: int, snapshot: str
) -> StoredReplayPlan:
    """Return the plan that reaches furthest: a new one, or that of a recovery which did not finish."""
    told = [one for one in answers.values() if not isinstance(one, CwError)]
    plans = _earlier_plans(told, snapshot)
    problems = [why for answer in told for why in answer["problems"]]
    problems += [one.message for n, one in answers.items() if isinstance(one, CwError) and n in survivors]
    try:
        if not (reports := [one for answer in told for one in answer["reports"]]):
            raise RollbackNeededError("no rank survived whose state could be saved")
        newest = max(int(one["step"]) for one in reports)
        plans.append(
            StoredReplayPlan(number=number, snapshot=snapshot, plan=make_plan(reports), newest_step=newest)
        )
    except (RollbackNeededError, LookupError, TypeError, ValueError) as error:  # a job can answer anything
        if not plans:
            raise RollbackNeededError("; ".join([str(error), *problems[:1]])[:1000]) from error
    return max(plans, key=lambda one: one["plan"]["target"])
