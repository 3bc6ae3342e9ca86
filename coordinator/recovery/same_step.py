"""The part of `recover` that brings a job to the step of the death (docs/internals/same-step.md).

Invariant: whatever fails here, the job is left with the rollback that it would have had without this.

Restored ranks compute a few steps until they learn what to skip.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.hook_states import hook_states, note_refusal
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import causing_signal, raise_if_interrupted
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.node.same_step.plan_excerpts import excerpt_of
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
from cw_snapshot.coordinator.recovery.rescue_holders import RescueHolders
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan
from cw_snapshot.same_step.slot import VersionStamp
from cw_snapshot.storage.format.commit import Commit

_QUICK = timedelta(seconds=30)
_STOPPING = timedelta(minutes=2)
_COPYING = timedelta(minutes=30)
RESCUE_LIMIT = _STOPPING + _COPYING
_STALL = timedelta(minutes=15)
"""How long a replay may make no step before `recover` stops watching it."""
_POLL_SECONDS = 0.2
_QUESTIONS_PER_SECOND = 200
_WHOLE_PLANS = 3
"""How many nodes keep the whole plan, for a later `recover`. The others get an excerpt with their ranks."""
_TOLERANT = (
    "the job was seen not to be deterministic: its installed state is exact, but recomputed values were "
    "compared within a tolerance"
)
TRAFFIC_FIELDS = ("network_bytes", "disk_bytes", "lost_state_bytes", "short_of_memory")
"""The fields of a `SameStepReport` that 56b7c01c lacks."""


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
    network_bytes: int | None = None
    disk_bytes: int | None = None
    lost_state_bytes: int | None = None
    short_of_memory: list[str] = field(default_factory=list)


def has_hook(commit: Commit) -> bool:
    return wants_same_step((summary_of(commit).get("cluster_job") or {}).get("labels", {}))


def restore_bytes_of(commit: Commit) -> int:
    """Return the memory that the restore of a snapshot needs for an average tree."""
    pages = summary_of(commit).get("take", {}).get("pages")
    return pages.get("seen_bytes", 0) // max(len(commit.nodes), 1) if pages else 0


class SameStepRecovery:
    """One try to bring a job back to the step at which it lost a node."""

    def __init__(self, job: str, cluster: Cluster, awake: Sequence[str]) -> None:
        self._job = job
        self._cluster = cluster
        self._awake = awake
        self.report = SameStepReport()
        self.installed_at: float | None = None
        """When all ranks had the rescued state."""
        self._kept: StoredReplayPlan | None = None
        self._holders = RescueHolders()
        self._read_excerpts: set[str] = set()
        """The nodes whose agents need no whole plan."""
        self._ranks: dict[str, list[int]] = defaultdict(list)
        """Those of each node after the restore. A node may have several containers of the job."""
        self._ports: dict[str, int] = {}
        self._key = runtime.token_hex(32)
        self._early: Future[None] | None = None
        self._refusal = ""
        """Why the replay that this rollback follows was refused."""
        self._taken_at = 0
        self._reached = 0
        """The step of the snapshot, and the last that all restored ranks were seen to finish."""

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

    def rescue(self, survivors: Iterable[tuple[str, int]], snapshot: str, restore_bytes: int = 0) -> None:
        """Get journals and tensors out of the survivors, or find those of an earlier rescue.

        The survivors never train again, so call this only once it is certain that they will be ended.

        :param survivors: the node and number of each tree that runs.
        :param restore_bytes: see :func:`restore_bytes_of`.
        """
        number = runtime.random().getrandbits(48) + 1
        trees: dict[str, list[int]] = {}
        for node, tree in survivors:
            trees.setdefault(node, []).append(tree)
        try:
            answers, made = self._stop_and_plan(trees, number, snapshot)
            kept = _choose(answers, trees, made, snapshot)
            self._kept = kept
            told = {node: one for node, one in answers.items() if not isinstance(one, CwError)}
            self._read_excerpts = {node for node, one in told.items() if "excerpts" in one}
            for node, answer in told.items():
                for one in _stored_rescues(answer):
                    self._holders.note_offered(node, one["files"] if one["number"] == kept["number"] else [])
            if kept["number"] == number:
                kept["restore_bytes"] = restore_bytes
                self._save(told, trees)
            try:
                self._holders.require_all(kept["plan"])
            except RollbackNeededError as error:
                raise RollbackNeededError(self.report.reason or str(error)) from error
            self.report.reason = ""
        except (RollbackNeededError, CwError) as error:
            self.give_up(error)

    def _stop_and_plan(
        self, trees: Mapping[str, list[int]], number: int, snapshot: str
    ) -> tuple[dict[str, RescueAnswer | CwError], StoredReplayPlan | Exception]:
        """Return the nodes' answers to a rescue, and the plan that they allow or why there is none.

        Digests show which ranks are whole replicas. Only if that gives no plan does this process need the
        fingerprint of each parameter of each rank.
        """
        for digests in (True, False):
            wanted = {
                node: asked.RescueQuestion(
                    job=self._job, number=number, trees=trees.get(node, []), digests=digests
                )
                for node in self._awake
            }
            answers = self._ask(asked.RESCUE, wanted, _STOPPING)
            told = [one for one in answers.values() if not isinstance(one, CwError)]
            made = _new_plan(told, number, snapshot)
            is_final = not any(one["reports"] for one in told)
            if is_final or not (isinstance(made, Exception) or made["plan"]["sources"]):
                break
        return answers, made

    def _save(self, told: Mapping[str, RescueAnswer], trees: Mapping[str, list[int]]) -> None:
        """Have the donors write their tensors, or the nodes link the mirror's slots."""
        ranks = {
            node: [one["own"]["rank"] for one in answer["reports"]]
            + [rank for rank, _, _ in answer.get("versions", ())]
            for node, answer in told.items()
        }
        plans = self._plans_for({node: own for node, own in ranks.items() if own})
        saving = {
            node: asked.SaveQuestion(job=self._job, kept=plan, trees=trees.get(node, []))
            for node, plan in plans.items()
        }
        for node, saved in self._ask(asked.SAVE, saving, _COPYING).items():
            if isinstance(saved, CwError):  # another donor may do
                self.report.reason = f"{node}: {saved.message}"
            else:
                self._holders.note_offered(node, saved["files"])
                for rank in saved.get("damaged", ()):
                    self.report.reason = f"the mirror's copy of rank {rank} on {node} fails its checksum"
                    warn_once(f"{self.report.reason}; test that node's memory")

    def _plan_for(self, node: str, ranks: Iterable[int]) -> StoredReplayPlan:
        assert self._kept is not None
        return excerpt_of(self._kept, ranks) if node in self._read_excerpts else self._kept

    def _plans_for(self, ranks: Mapping[str, Iterable[int]]) -> dict[str, StoredReplayPlan]:
        """Return the plan for each node to keep. The whole ones go to nodes that are far apart."""
        assert self._kept is not None
        keepers = list(ranks)[:: max(1, len(ranks) // _WHOLE_PLANS)][:_WHOLE_PLANS]
        return {n: self._kept if n in keepers else self._plan_for(n, own) for n, own in ranks.items()}

    def begin_copy(self, nodes: Sequence[str]) -> None:
        """Begin to copy what was rescued to the job's next `nodes`, so that it arrives during the restore."""
        kept = self._kept
        if kept is None:
            return
        offer = asked.OfferQuestion(job=self._job, number=kept["number"], key=self._key)
        try:
            offers = answers_of(self._ask(asked.OFFER, dict.fromkeys(self._holders.nodes, offer), _QUICK))
        except CwError as error:
            self.give_up(error)
            return
        self._ports = {node: one["port"] for node, one in offers.items()}
        # Most launchers number the ranks in the order of the trees. `hand_over` gets what is lacking.
        share = len(kept["plan"]["groups"]) // len(nodes)
        ranks = [range(tree * share, (tree + 1) * share) for tree in range(len(nodes))]
        likely = defaultdict[str, dict[str, list[str]]](dict)
        for tree, node in enumerate(nodes):
            likely[node] |= self._holders.sources(node, kept["plan"], ranks[tree])
            # So that the rescue outlives another death.
            likely[node] |= self._holders.second_copies(node, ranks[tree - 1])

        def copy() -> None:
            with dropping(CwError):  # `hand_over` gets what is lacking
                self._fetch(likely)

        self._early = runtime.in_background(copy)

    def _fetch(self, sources: Mapping[str, Mapping[str, Sequence[str]]]) -> None:
        """Have each node get its files from the nodes that are named for them."""
        hosts = {node: self._cluster.host(node) for node in self._ports}
        questions = {}
        for node, kept in self._plans_for({node: () for node, own in sources.items() if own}).items():
            donors = {
                name: [(hosts[at], self._ports[at]) for at in own] for name, own in sources[node].items()
            }
            questions[node] = asked.FetchQuestion(
                job=self._job,
                number=kept["number"],
                key=self._key,
                kept=kept,
                sources={name: own[0] for name, own in donors.items()},
                other_sources={name: own[1:] for name, own in donors.items()},
            )
        answers = self._ask(asked.FETCH, questions, _COPYING)
        for node, answer in answers.items():
            self._holders.note_fetched(node, () if isinstance(answer, CwError) else sources[node])
        answers_of(answers)

    def hand_over_recorded(self, jobs: ClusterJobStore) -> ClusterJob | None:
        """Do :meth:`hand_over` under the job's lock, since a take must not stop ranks that have begun to
        skip. Return the job's record, or None if the lock can't be had.
        """
        try:
            with jobs.lock(self._job):
                job = jobs.find(self._job)
                if job:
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
        kept = self._kept
        if kept is None:
            return
        if self._early is not None:
            self._early.result()
        try:
            states = self._restored_states(job)
            if not all(one["runs"] for one in states.values()):
                raise RollbackNeededError("the restored job has ended before it learnt which steps to skip")
            if sum(len(one["ranks"]) for one in states.values()) < len(kept["plan"]["groups"]):
                raise RollbackNeededError("the snapshot was taken before the job's first step")
            for tree, state in states.items():
                self._ranks[job.nodes[tree]] += state["ranks"]
            self._fetch({n: self._holders.sources(n, kept["plan"], own) for n, own in self._ranks.items()})
            plans = [self._plan_for(node, states[tree]["ranks"]) for tree, node in enumerate(job.nodes)]
            with self._cluster.connect(list(self._ranks)) as clients:
                orders = {
                    tree: (clients[node], asked.ReplayQuestion(job=job.id, tree=tree, kept=plans[tree]))
                    for tree, node in enumerate(job.nodes)
                }
                # The nodes first read the mirror's versions for their checksums.
                limit = _STOPPING if kept["plan"].get("mirrored") else _QUICK
                answers_of(ask_each(asked.REPLAY, orders, limit))
        except (RollbackNeededError, CwError) as error:
            self.give_up(error)

    def _restored_states(self, job: ClusterJob) -> dict[int, HookAnswer]:
        """Ask the hooks, and keep their steps: a job that has ended no longer tells them."""
        states = answers_of(hook_states(job, self._cluster))
        self._taken_at = max(self._taken_at, *(one["taken_at"] for one in states.values()))
        self._reached = max(self._reached, min(one["step"] for one in states.values()))
        return states

    def _is_proven(self, states: Sequence[HookAnswer]) -> bool:
        """Return whether the replay is over and right, and note when the rescued state was installed.

        :raises ReplayBrokenError: the job does not go on.
        """
        why = next((state["refusal"] for state in states if state["refusal"]), "")
        if why:
            raise ReplayRefusedError(why)
        phases = {phase for state in states for phase in state["phases"]}
        running = [state["runs"] for state in states]
        if phases <= {"proving", "proven"}:
            self.installed_at = self.installed_at or runtime.time()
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
        deadline = runtime.monotonic() + _STALL.total_seconds()
        pause = 0.0
        while self._kept:
            raise_if_interrupted()
            runtime.sleep(pause)
            pause = _POLL_SECONDS + len(job.nodes) / _QUESTIONS_PER_SECOND
            try:
                states = list(self._restored_states(job).values())
            except CwError as error:
                if is_lost() or runtime.monotonic() > deadline:
                    raise ReplayBrokenError(error.message) from error
                continue
            if self._is_proven(states):
                self._note_outcome(self._kept, states)
                break
            slowest = min(state["step"] for state in states)
            if slowest != step:
                step = slowest
                deadline = runtime.monotonic() + _STALL.total_seconds()
            elif runtime.monotonic() > deadline:
                self.report.reason = (
                    f"the replay has stalled at step {step} and is not verified; see the job's log"
                )
                return
        costs = self._ask(asked.DROP, dict.fromkeys(self._awake, JobQuestion(job=job.id)), _QUICK)
        self._note_costs({node: one for node, one in costs.items() if not isinstance(one, CwError)})

    def _note_costs(self, costs: Mapping[str, asked.RescueCosts]) -> None:
        """Add up the nodes' counts, unless one of the job's nodes has given none."""
        report = self.report
        report.short_of_memory = sorted(node for node, one in costs.items() if one.get("memory_was_short"))
        if self._kept and all(costs.get(node) for node in self._ranks):
            report.network_bytes = sum(one.get("network_bytes", 0) for one in costs.values())
            report.disk_bytes = sum(one.get("disk_bytes", 0) for one in costs.values())
            sizes = {node: one.get("sizes", {}) for node, one in costs.items()}
            report.lost_state_bytes = self._holders.lost_state_bytes(self._kept["plan"], self._ranks, sizes)

    def _note_outcome(self, kept: StoredReplayPlan, states: Sequence[HookAnswer]) -> None:
        plan = kept["plan"]
        report = self.report
        report.step = plan["target"]
        first = max(one["first_skipped"] for one in states)
        if first:
            report.skipped_steps = plan["target"] - first + 1
            if plan["start"] > self._taken_at:
                report.reason = f"step {plan['start']} can't be skipped: {plan['why_start']}"
            if any(state.get("tolerant") for state in states):
                # No field of its own: an older `recover` would refuse a standby's report.
                doubt = max(state.get("doubt", "") for state in states)
                report.reason = "; ".join(filter(None, [report.reason, _TOLERANT, doubt]))
        # A rank also ends its replay as `computed` when its hook turns off, at any step.
        elif self._reached < plan["target"] and (why := max(one["obstacle"] for one in states)):
            report.reason = f"the restored job has skipped no step: {why}"
            return
        else:
            report.reason = f"the job had reached step {plan['target']} before it could skip any step"
        behind = max(0, kept["newest_step"] - plan["target"])
        # The mirror promises no more than its newest whole version. The job computes the later steps again.
        after_version = behind if plan.get("mirrored") else 0
        report.steps_lost = behind - after_version
        report.computed_steps = max(0, plan["target"] - report.skipped_steps - self._taken_at) + after_version


def _stored_rescues(answer: RescueAnswer) -> list[asked.StoredRescue]:
    return [*answer["kept"], *answer.get("excerpts", ())]


def _earlier_plans(answers: Sequence[RescueAnswer], snapshot: str) -> list[StoredReplayPlan]:
    """Return the plans of unfinished recoveries from this snapshot.

    :raises _RefusedBeforeError: a rank has refused one, and would again.
    """
    earlier = [kept for answer in answers for kept in _stored_rescues(answer) if kept["snapshot"] == snapshot]
    refusal = next((kept["refusal"] for kept in earlier if kept["refusal"]), "")
    if refusal:
        raise _RefusedBeforeError(refusal)
    return [
        StoredReplayPlan(
            number=kept["number"],
            snapshot=snapshot,
            plan=kept["plan"],
            newest_step=kept["newest_step"],
            restore_bytes=kept.get("restore_bytes", 0),
        )
        for kept in earlier
        if "parts" not in kept
    ]


def _new_plan(told: Sequence[RescueAnswer], number: int, snapshot: str) -> StoredReplayPlan | Exception:
    """Return the plan that the survivors' reports and the mirror's versions allow, or why there is none."""
    reports = [one for answer in told for one in answer["reports"]]
    if not reports:
        return RollbackNeededError("no rank survived whose state could be saved")
    try:
        plan = make_plan(
            reports, {VersionStamp(*one) for answer in told for one in answer.get("versions", ())}
        )
        newest = max(int(one["step"]) for one in reports)
    except (RollbackNeededError, LookupError, TypeError, ValueError) as error:  # a job can answer anything
        return error
    return StoredReplayPlan(number=number, snapshot=snapshot, plan=plan, newest_step=newest)


def _choose(
    answers: Mapping[str, RescueAnswer | CwError],
    survivors: Collection[str],
    made: StoredReplayPlan | Exception,
    snapshot: str,
) -> StoredReplayPlan:
    """Return the plan that reaches furthest: the new one, or that of a recovery which did not finish."""
    told = [one for one in answers.values() if not isinstance(one, CwError)]
    plans = _earlier_plans(told, snapshot)
    if not isinstance(made, Exception):
        plans.append(made)
    elif not plans:
        problems = [why for answer in told for why in answer["problems"]]
        problems += [one.message for n, one in answers.items() if isinstance(one, CwError) and n in survivors]
        raise RollbackNeededError("; ".join([str(made), *problems[:1]])[:1000]) from made
    return max(plans, key=lambda one: one["plan"]["target"])
