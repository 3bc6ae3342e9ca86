"""The part of `recover` that brings a job to the step of the death (docs/internals/same-step.md).

Invariant: whatever fails here, the job is left with the rollback that it would have had without this.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from threading import Thread

from cw_snapshot.coordinator.cluster.agents import Cluster, answers_of, ask_each
from cw_snapshot.coordinator.cluster.hook_states import hook_states
from cw_snapshot.coordinator.protocol.messages import same_step as asked
from cw_snapshot.coordinator.protocol.messages.same_step import HookAnswer, KeptPlan, RescueAnswer
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, JobQuestion, QuestionT, Topic
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery.lost_trees import TreeRecord
from cw_snapshot.coordinator.signals import causing_signal, raise_if_interrupted
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan, needed_groups

_QUICK, _STOPPING, _COPYING = timedelta(seconds=30), timedelta(minutes=2), timedelta(minutes=30)
_STALL = timedelta(minutes=15)
"""How long a replay may make no step before `recover` stops watching it."""
_POLL_SECONDS = 0.2


class ReplayBrokenError(Exception):
    """A rank has refused the replay, or a node was lost in it. The recovery starts over."""


@dataclass(slots=True)
class SameStepReport:
    """The field `same_step` of a recovery's report (docs/reference/json.md)."""

    step: int | None = None
    skipped_steps: int = 0
    computed_steps: int = 0
    steps_lost: int | None = None
    reason: str = ""


class SameStepRecovery:
    """One try to bring a job back to the step at which it lost a node."""

    def __init__(self, job: ClusterJob, cluster: Cluster, awake: Sequence[str]) -> None:
        self._job, self._cluster, self._awake = job, cluster, awake
        self.report = SameStepReport()
        self.installed_at: float | None = None
        """When all ranks had the rescued state."""
        self._kept: KeptPlan | None = None
        self._newest_step = 0
        self._holders: dict[str, list[str]] = defaultdict(list)
        """The nodes that have each file of the rescue."""
        self._ports: dict[str, int] = {}
        self._key = secrets.token_hex(32)
        self._early: Future[None] = Future()

    def _ask(
        self, topic: Topic[QuestionT, AnswerT], questions: Mapping[str, QuestionT], limit: timedelta
    ) -> dict[str, AnswerT | CwError]:
        with self._cluster.connect(list(questions)) as clients:
            return ask_each(topic, {node: (clients[node], one) for node, one in questions.items()}, limit)

    def _give_up(self, error: Exception) -> None:
        if isinstance(error, CwError) and causing_signal(error):
            raise error
        self._kept, self.report.reason = None, error.message if isinstance(error, CwError) else str(error)

    def rescue(self, running: Sequence[TreeRecord], snapshot: str, nodes: Sequence[str]) -> None:
        """Get journals and tensors out of the survivors, and begin to copy them to the job's next `nodes`.

        The survivors never train again, so call this only once it is certain that they will be ended.
        """
        job, number, trees = self._job.id, secrets.randbits(48) + 1, defaultdict[str, list[int]](list)
        for one in running:
            if one.incarnation >= self._job.incarnation:
                trees[one.node].append(one.tree)
        try:
            wanted = {n: asked.RescueQuestion(job=job, number=number, trees=trees[n]) for n in self._awake}
            answers = self._ask(asked.RESCUE, wanted, _STOPPING)
            self._kept = kept = self._choose(answers, number, snapshot)
            if kept["number"] == number:
                saving = {n: asked.SaveQuestion(job=job, kept=kept, trees=t) for n, t in trees.items() if t}
                for node, saved in self._ask(asked.SAVE, saving, _COPYING).items():
                    if isinstance(saved, CwError):  # another donor may do
                        self.report.reason = f"{node}: {saved.message}"
                    self._note_files(node, [] if isinstance(saved, CwError) else saved["files"])
            world = len(kept["plan"]["groups"])
            self._sources("", range(world))
            holders = {node for holding in self._holders.values() for node in holding}
            offer = asked.OfferQuestion(job=job, number=kept["number"], key=self._key)
            offers = answers_of(self._ask(asked.OFFER, dict.fromkeys(holders, offer), _QUICK))
            self._ports, self.report.reason = {node: one["port"] for node, one in offers.items()}, ""
        except (RollbackNeededError, CwError) as error:
            self._give_up(error)
            return
        # Most launchers number the ranks in the order of the trees. `replay` asks, and gets what is lacking.
        share = world // len(nodes)
        likely = {node: range(tree * share, (tree + 1) * share) for tree, node in enumerate(nodes)}

        def copy() -> None:
            try:
                with suppress(CwError):
                    self._fetch(likely)
            finally:
                self._early.set_result(None)

        Thread(target=copy, name="rescue", daemon=True).start()

    def _choose(self, answers: Mapping[str, RescueAnswer | CwError], number: int, snapshot: str) -> KeptPlan:
        """Return the plan that reaches furthest: a new one, or that of a recovery which did not finish."""
        told = {node: one for node, one in answers.items() if not isinstance(one, CwError)}
        earlier = [
            (n, one) for n, answer in told.items() for one in answer["kept"] if one["snapshot"] == snapshot
        ]
        if refusal := next((one["refusal"] for _, one in earlier if one["refusal"]), ""):
            raise RollbackNeededError(refusal)
        plans = [KeptPlan(number=one["number"], snapshot=snapshot, plan=one["plan"]) for _, one in earlier]
        problems = [why for answer in told.values() for why in answer["problems"]]
        problems += [
            one.message for n, one in answers.items() if isinstance(one, CwError) and n in self._job.nodes
        ]
        try:
            if not (reports := [one for answer in told.values() for one in answer["reports"]]):
                raise RollbackNeededError("no rank has survived")
            self._newest_step = max(int(one["step"]) for one in reports)
            plans.append(KeptPlan(number=number, snapshot=snapshot, plan=make_plan(reports)))
        except (
            RollbackNeededError,
            LookupError,
            TypeError,
            ValueError,
        ) as error:  # a job can answer anything
            if not plans:
                raise RollbackNeededError("; ".join([str(error), *problems[:1]])[:1000]) from error
        chosen = max(plans, key=lambda one: one["plan"]["target"])
        for node, one in earlier:
            self._note_files(node, one["files"] if one["number"] == chosen["number"] else [])
        return chosen

    def _note_files(self, node: str, files: Iterable[str]) -> None:
        for name in files:
            self._holders[name].append(node)

    def _sources(self, node: str, ranks: Iterable[int]) -> dict[str, str]:
        """Return the files that some ranks need, each with the node from which `node` gets it."""
        assert self._kept is not None
        found = {}
        for rank in ranks:
            journal = f"journal-{rank}" if f"journal-{rank}" in self._holders else f"mirror-{rank}"
            for name in (journal, *(f"tensors-{group}" for group in needed_groups(self._kept["plan"], rank))):
                if not (holders := self._holders.get(name)):
                    what = "journal" if name == journal else "state"
                    raise RollbackNeededError(
                        self.report.reason or f"no living node has the {what} of rank {rank}"
                    )
                found[name] = holders[hash(node) % len(holders)]  # so that spares use different donors
        return found

    def _fetch(self, ranks: Mapping[str, Iterable[int]]) -> None:
        assert self._kept is not None
        hosts = {node: self._cluster.address(node).rpartition(":")[0].strip("[]") for node in self._ports}
        questions = {
            node: asked.FetchQuestion(
                job=self._job.id,
                number=self._kept["number"],
                key=self._key,
                kept=self._kept,
                sources={name: (hosts[at], self._ports[at]) for name, at in self._sources(node, own).items()},
            )
            for node, own in ranks.items()
        }
        answers_of(self._ask(asked.FETCH, questions, _COPYING))

    def hand_over(self, job: ClusterJob) -> None:
        """Give the plan to the restored job, which computes its steps until then. No take may be running."""
        if (kept := self._kept) is None:
            return
        self._early.result()
        try:
            states = answers_of(hook_states(job, self._cluster))
            if sum(len(one["ranks"]) for one in states.values()) < len(kept["plan"]["groups"]):
                raise RollbackNeededError("the snapshot was taken before the job's first step")
            self._fetch({job.nodes[tree]: state["ranks"] for tree, state in states.items()})
            orders = {n: asked.ReplayQuestion(job=job.id, tree=t, kept=kept) for t, n in enumerate(job.nodes)}
            answers_of(self._ask(asked.REPLAY, orders, _QUICK))
        except (RollbackNeededError, CwError) as error:
            self._give_up(error)

    def await_proof(self, job: ClusterJob) -> None:
        """Wait until the replay is proven, fill in the report, and delete the rescue.

        :raises ReplayBrokenError: the job does not go on.
        """
        step, deadline = -1, 0.0
        while self._kept:
            try:
                states = list(answers_of(hook_states(job, self._cluster)).values())
            except CwError as error:
                raise ReplayBrokenError(error.message) from error
            if why := next((one["refusal"] for one in states if one["refusal"]), ""):
                raise ReplayBrokenError(why)
            phases = {phase for one in states for phase in one["phases"]}
            if phases <= {"proving", "proven"}:
                self.installed_at = self.installed_at or time.time()
            # A job that ends with its next step has no later one to be proven by.
            if phases <= {"proven", "computed"} or (
                self.installed_at and not any(one["runs"] for one in states)
            ):
                self._note_outcome(self._kept, states)
                break
            if not all(one["runs"] for one in states) and not self.installed_at:
                raise ReplayBrokenError("a tree has ended in the replay")
            if step != (step := min(one["step"] for one in states)):
                deadline = time.monotonic() + _STALL.total_seconds()
            elif time.monotonic() > deadline:
                self.report.reason = f"the replay stands at step {step} and is not proven; see the job's log"
                return
            raise_if_interrupted()
            time.sleep(_POLL_SECONDS)
        self._ask(asked.DROP, dict.fromkeys(self._awake, JobQuestion(job=job.id)), _QUICK)

    def _note_outcome(self, kept: KeptPlan, states: Sequence[HookAnswer]) -> None:
        plan, report, first = kept["plan"], self.report, max(one["first_skipped"] for one in states)
        report.step, report.steps_lost = plan["target"], max(0, self._newest_step - plan["target"])
        report.skipped_steps = plan["target"] - first + 1 if first else 0
        taken_at = max(one["taken_at"] for one in states)
        report.computed_steps = max(0, plan["target"] - report.skipped_steps - taken_at)
        if not first:
            report.steps_lost, report.reason = (
                None,
                f"it was at step {plan['target']} before it could skip one",
            )
        elif plan["start"] > taken_at:
            report.reason = f"step {plan['start']} can't be skipped: {plan['why_start']}"
