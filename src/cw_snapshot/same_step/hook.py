"""Leads a rank through its steps for same-step recovery. `patches.py` calls this from torch's functions.

The centre is `RankHook.stepping`, which surrounds each optimizer step:

1. Make the step's record, from its notes and stops.
2. Pass the gate, unless the step is skipped. There the ranks also vote on a request of the agent, which has a
   positive number: a replay, or a drill's comparison of checksums.
3. Let the optimizer update the weights, and check that it changes nothing else.
4. Have the mirror make a version, if all ranks are ready for that.
5. Carry on with the request, and begin the next step.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import pickle
import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Callable, Protocol

from . import frameworks
from .gate.step_gate import NOT_READY, StepGate, StepVotes
from .glue import JournalingMode
from .journal import StepRecord
from .mirror import rank_mirror
from .plan import UNWATCHED_STEPS
from .reads_after_step import ReadsAfterStep
from .regions import RegionRunner
from .slot import VersionStamp
from .state import devices, marks, results
from .state.group_counters import assign_counters
from .state.kept import KeptTensors
from .state.objects import find_state
from .state.periodic_search import PeriodicSearch
from .state.pipelines import PipelineSchedules
from .state.training_state import TrainingState
from .state.watch import StateWatch
from .state.weights.optimizers import parameters_of
from .step_hooks import StepHooks
from .step_log import StepLog
from .waiting import await_if_peer_lost, say

STEP = "the optimizer's step"
_COUNTERS = "the counters in the optimizer's `param_groups`"
_MOST_NEWCOMERS = 8
"""The most new models, and new optimizers, after the first steps. The hook keeps all of them alive."""
_MOST_NOTES = 200_000
_TOKEN_BITS = 52
"""A random token ties a record to the mirror's version. At this size, every JSON reader keeps it exact."""


class RunningReplay(Protocol):
    """What the hook drives of a `replay.RankReplay`."""

    number: int
    phase: str

    def may_begin(self, hook: RankHook) -> bool: ...

    def advance(self, hook: RankHook) -> None: ...

    def end_if_late(self, hook: RankHook) -> None: ...

    def give_up(self, hook: RankHook) -> None: ...


class RunningComparison(Protocol):
    """What the hook drives of a `comparison.RankComparison`."""

    number: int
    hold: bool
    at_version: bool

    def report(self, hook: RankHook) -> None: ...

    def stand_still(self) -> None: ...


class RankHook:
    """The hook's state in one rank. Other threads may set `replay`, and hold `update` to block the rank."""

    def __init__(self) -> None:
        # The parts that follow the script.
        self.log = StepLog()
        self.state = TrainingState()
        self.late = ReadsAfterStep(self.log)
        self.kept = KeptTensors()
        self.glue = JournalingMode(self.log, self.state, self.late, self.kept)
        self.regions = RegionRunner(self.log, self.state, self.late, self.kept)

        # Working with the other ranks and the agent.
        self.gate: StepGate | None = None
        """None until the first optimizer step."""
        self.mirror = rank_mirror.RankMirror(self.state) if rank_mirror.is_wanted() else None
        self.replay: RunningReplay | None = None
        """None again once the replay has ended well."""
        self.comparison: RunningComparison | None = None
        self.update = self.state.lock
        """`state.lock`, under the name by which a rescue finds it in the hooks of all releases."""
        self.pending_update: Callable[[], Any] | None = None
        """Finishes the step, while the rank is at the gate."""

        # Finding the script's state.
        self.search = PeriodicSearch(self.state)
        self._newcomer_counts: Counter[str] = Counter()
        self.step_hooks = StepHooks(self.log)
        self.schedules = PipelineSchedules()
        self._writes_between_updates = False
        """Whether the script has ever written its state outside the optimizer's step. A GPU must then end the
        mirror's copy before the next forward pass.
        """
        self._is_off = False

    @property
    def ban(self) -> str:
        """Why no step can be skipped. From then on the hook is off on all ranks."""
        return self.log.ban

    @property
    def doubt(self) -> str:
        """Why some deaths would be rollbacks although steps can be skipped, or ""."""
        has_version = self.mirror and self.gate and self._has_version(self.mirror, self.gate)
        if has_version:  # a replay to the mirror's version does not need a survivor's state
            return self.late.doubt
        return self.state.doubt or self.late.doubt

    def _has_version(self, mirror: rank_mirror.RankMirror, gate: StepGate) -> bool:
        last_stop = max(gate.own.stops.copy(), default=(0, ""))
        return not mirror.status(self.log.step - 1, last_stop)["problem"]

    def meet(self, model: Any) -> None:
        """Count a model's weights and buffers among the rank's state."""
        log = self.log
        state = self.state
        if id(model) in state.positions:
            return
        log.cannot_skip(f"a new {type(model).__name__} is called")
        self._count_newcomer("models")
        with log.guard:
            state.add_model(model)
            for module in model.modules():
                frameworks.adapt(module, self.regions.repeated)
            if self.gate:
                state.taint()
            watched_objects = self.regions.watch.objects
            if watched_objects:
                new_objects = find_state([(type(model).__name__, model)], state.positions, watched_objects)
                self.regions.watch = StateWatch(state.modules, {**watched_objects, **new_objects})

    def meet_optimizer(self, optimizer: Any) -> None:
        if self.ban or optimizer in self.state.optimizers:
            return
        self.state.optimizers.append(optimizer)
        self._count_newcomer("optimizers")

    def _count_newcomer(self, category: str) -> None:
        """Count a model or optimizer that is new after the first steps. Too many ban the job."""
        if self.log.step > UNWATCHED_STEPS:
            self._newcomer_counts[category] += 1
        if self._newcomer_counts[category] > _MOST_NEWCOMERS:
            self.log.forbid(f"the script makes new {category} again and again")

    def ban_if_step_too_long(self) -> None:
        if len(self.log.notes) > _MOST_NOTES:
            self.log.forbid(f"more than {_MOST_NOTES} calls lie between two steps of an optimizer")

    @contextmanager
    def stepping(self, optimizer: Any, update: Callable[[], Any]) -> Iterator[None]:
        """Surround an optimizer's step: pass the gate before the body, and begin the next step after it.

        :param update: changes the weights as the body does. A rescue calls it for a rank at the gate.
        """
        log = self.log
        state = self.state
        record = self._finish_record(optimizer)
        if not log.ban:
            with log.guard:
                state.before_update(optimizer, log.step, skipping=log.skipping)
        if self.mirror:
            record = record._replace(token=secrets.randbits(_TOKEN_BITS) + 1)

        def finish_for_rescue() -> None:
            update()
            state.begin_step()

        is_request_agreed = False
        if not log.skipping:
            self.pending_update = finish_for_rescue
            is_request_agreed = bool(self._pass_gate(record, optimizer))

        with state.lock:
            self.pending_update = None
            next_steps_stop = ""
            if log.skipping or log.ban:
                self.search.drop_first_pass()
                yield
            else:
                with self._watched(optimizer):
                    yield
                with log.guard:
                    next_steps_stop = self._after_update()
            with log.guard:
                self._writes_between_updates |= bool(state.writes)
                state.begin_step()
                self._make_version(record.token)

            holding_comparison = self._advance_request(is_agreed=is_request_agreed)
            self._begin_next_step(next_steps_stop)
        if log.ban and not self._is_off:
            self._turn_off()
        if holding_comparison:  # outside of the lock, which the rescue needs
            holding_comparison.stand_still()

    def _begin_next_step(self, stop: str) -> None:
        """Move the log on by a step. `stop` says why the last update makes that step a stop, or is ""."""
        log = self.log
        log.next_step()
        self.kept.step = log.step
        log.stop = "" if log.skipping else stop
        with log.guard:
            self._note_counters()

    def _advance_request(self, *, is_agreed: bool) -> RunningComparison | None:
        """Go on with the agent's request after a step. Return a comparison for which to stand still.

        :param is_agreed: all ranks have voted for the request at this step's gate.
        """
        log = self.log
        # `log.first_run` has the journal that a replay follows, and is empty until the skipping begins.
        is_banned_before_skipping = log.ban and not log.first_run
        all_ranks_have_plan = is_agreed or log.skipping
        if self.replay and is_banned_before_skipping:
            self.replay.give_up(self)
        elif self.replay and all_ranks_have_plan:
            self.replay.advance(self)
        elif self.comparison and is_agreed:
            comparison = self.comparison
            self.report_comparison()
            return comparison
        return None

    def _make_version(self, token: int) -> None:
        if self.log.skipping or self.log.ban:
            return
        if self.mirror and self.gate:
            stamp = VersionStamp(self.gate.own.rank, self.log.step, token)
            self.mirror.end_step(
                stamp, self.gate.lowest_mirror_vote, overlap=not self._writes_between_updates
            )

    def _note_counters(self) -> None:
        """Begin a step's notes with what the last update has changed in `param_groups`, or repeat that."""
        log = self.log
        state = self.state
        if log.skipping and log.is_next(_COUNTERS):
            state.counters = log.expect(_COUNTERS, STEP)
            assign_counters(state.optimizers, state.counters)
        if state.counters:
            first_run_counters = log.expect(_COUNTERS, STEP)
            if first_run_counters and repr(first_run_counters) != repr(state.counters):
                log.refuse(f"{_COUNTERS} have other values than in the first run")
            log.notes.append((_COUNTERS, state.counters))

    def report_comparison(self) -> None:
        comparison = self.comparison
        self.comparison = None
        if comparison:
            with self.log.guard:
                comparison.report(self)

    def _pass_gate(self, record: StepRecord, optimizer: Any) -> int:
        """Return the number of the plan or the comparison that all ranks have, or 0."""
        log = self.log
        agreed_number = 0
        with log.guard:
            if not self.gate:
                self.gate = StepGate()
            gate = self.gate
            if log.ban:
                gate.turn_off(f"on rank {gate.own.rank}, {log.ban}")
            position = self._position_of(optimizer)
            request = self._request_to_vote_for()
            mirror_vote = NOT_READY
            if self.mirror and self._may_be_target(record, position):
                mirror_vote = self.mirror.vote()
            needs_version = not self.replay and self.comparison and self.comparison.at_version
            if needs_version and mirror_vote == NOT_READY:
                request = None

            self.state.await_copy()
            votes = StepVotes(position, mirror_vote, self.glue.collectives.digest())
            agreed_number = gate.pass_through(log.step, record, request.number if request else 0, votes)
            if gate.off and not log.ban:
                log.forbid(gate.off, at_line=False)
        return agreed_number

    def _position_of(self, optimizer: Any) -> int:
        """Return an optimizer's position among those that the hook knows, or -1."""
        for position, candidate in enumerate(self.state.optimizers):
            if candidate is optimizer:
                return position
        return -1

    def _request_to_vote_for(self) -> RunningReplay | RunningComparison | None:
        """Return the request that this rank is ready to carry out together with all others."""
        replay = self.replay
        if replay:
            return replay if replay.may_begin(self) else None
        if self.comparison and self.comparison.hold:
            return self.comparison
        return None

    def _may_be_target(self, record: StepRecord, optimizer_position: int) -> bool:
        """Return whether a replay could go on from the state after this step, so that a version is of use."""
        is_stop = any(step == self.log.step for step, _ in record.stops)
        is_always_computed = is_stop or self.log.step <= UNWATCHED_STEPS
        if is_always_computed or self.replay:
            return False
        return self.state.order.ends_with(optimizer_position)

    def _collect_stops(self) -> list[tuple[int, str]]:
        """Return the steps that this one shows to be unskippable, each with the reason."""
        log = self.log
        changed_schedule = self.schedules.end_step()
        if changed_schedule:
            log.cannot_skip(changed_schedule)
        stops = [(log.step, log.stop)] if log.stop else []
        result_steps = (
            storage.cw_step for storage in list(results.large_results) if not hasattr(storage, "cw_role")
        )
        kept_result_step = max((step for step in result_steps if step < log.step - 1), default=0)
        if kept_result_step:
            stops.append((kept_result_step, "the script keeps a large result of that step"))
        has_recent_stop = any(step >= log.step - 2 for step, _ in stops)
        has_just_turned = self.late.turn_to_whole_results_if_due(has_recent_stop)
        if has_just_turned:
            # A stop, so that a replay computes this step and makes the same choice.
            stops.insert(0, (log.step, "the hook starts to record large results in full at this step"))
        return stops

    def _finish_record(self, optimizer: Any) -> StepRecord:
        """Make the last note of the step that ends now, and return its record."""
        log = self.log
        if not log.ban:
            with log.guard:
                # A replay must arrive at the same learning rate and other settings.
                key = repr([_settings_of(group) for group in optimizer.param_groups])
                log.expect(key, STEP)
                log.notes.append((key, True))
                if log.skipping:
                    return StepRecord(stops=[], fingerprints=[], notes=b"", buffers=[])
                return self._record_computed_step(optimizer)
        # Also reached when the guard has turned an error above into a ban.
        return StepRecord(stops=[(log.step, log.ban)], fingerprints=[], notes=b"", buffers=[])

    def _record_computed_step(self, optimizer: Any) -> StepRecord:
        log = self.log
        state = self.state
        # In a proof, the gradients must not be placeholders from a skipped step.
        if log.first_run:
            gradients = [parameter.grad for parameter in parameters_of(optimizer)]
            self.regions.require_computed(STEP, marks.tensors_in(gradients))
        if state.replaced():
            log.cannot_skip("the script replaces the `.data` of a parameter")
            log.unusable = log.stop
        self.glue.end_step()
        stops = self._collect_stops()

        # In the first step only the optimizer knows the parameters.
        devices.wait_for_streams(state.parameters or optimizer.param_groups[0]["params"])
        if self.kept.search_due or self.search.begins_at(log.step):
            self.kept.search(state.own_tensors(), self.schedules.scratch_tensors())
        unseen_change = self.kept.sample_at_gate()
        if unseen_change and not log.stop:
            stops.insert(0, (log.step, unseen_change))

        spread = self.gate is not None and not self.gate.has_older_hooks
        fingerprints = state.fingerprints(log.step, of_all=log.step <= UNWATCHED_STEPS, spread=spread)
        notes = pickle.dumps(log.notes) + log.determinism.nonce
        return StepRecord(stops, fingerprints, notes, state.buffer_values(), self.late.values_for_record())

    @contextmanager
    def _watched(self, optimizer: Any) -> Iterator[None]:
        """Ban the job if the optimizer's step changes more than the weights and its own state.

        A stop would come too late, since the step's record has been sent.
        """
        log = self.log
        with log.guard:
            users_code = not frameworks.is_plain_optimizer(optimizer)
            before = self.regions.watch.read(users_code=users_code)
            random_states = results.read_generators() if users_code else None
            # This step's stop is in its record already. From here on, `log.stop` shows what the update does
            # wrong.
            log.stop = ""
            buffer_versions = self.state.buffer_versions() if users_code else None
            if users_code:
                self.kept.begin_region(optimizer=True)
        try:
            yield
        except BaseException as error:
            if self.mirror:  # a sharded optimizer's step has collectives, and a ban would void the versions
                await_if_peer_lost(error)
            log.forbid(f"{STEP} has raised {type(error).__name__}")
            raise
        if not log.ban:
            with log.guard:
                with self.state.groups_before.restored():
                    assigned = self.regions.collect_changes(STEP, before)
                # The record has the buffers' earlier values.
                if buffer_versions and buffer_versions != self.state.buffer_versions():
                    log.cannot_skip(f"{STEP} changes a model's buffers")
                # The optimizer's post-step hooks may be the cause. If they can run as glue from now on, no
                # ban is needed.
                if log.stop:
                    has_moved_hooks = self.step_hooks.move_post_hooks(optimizer)
                    if has_moved_hooks:
                        log.stop = ""
                for position, name in assigned:
                    log.forbid(f"{STEP} changes {type(self.state.modules[position]).__name__}.{name}")
                if random_states and results.changed_random_states(random_states):
                    log.forbid("the optimizer draws random numbers")
                if log.stop:
                    log.forbid(log.stop, at_line=False)

    def _after_update(self) -> str:
        """Look for new state. Return why the next step can't be skipped, or ""."""
        log = self.log
        state = self.state
        has_new_state = state.retaint()
        stop = "the optimizer has new state" if has_new_state else ""
        if has_new_state or self.search.is_due(log.step):
            log.ban = log.ban or frameworks.why_unsupported(state, mirrored=bool(self.mirror))
        log.ban = log.ban or self.kept.ban()
        if not self.search.is_due(log.step):
            return stop

        new_watch, new_models = self.search.run_pass(log.step)
        if new_watch:
            self.regions.watch = new_watch
        if new_models:
            stop = f"a new {type(new_models[-1]).__name__} is found"
        return stop if log.step > UNWATCHED_STEPS else ""

    def _turn_off(self) -> None:
        """Log the ban, let the other ranks go on alone, and release the script's objects."""
        self._is_off = True
        say(f"same-step recovery is off, so a death will be a rollback: {self.ban}")
        if self.gate:
            self.gate.turn_off(f"on rank {self.gate.own.rank}, {self.ban}")
        if self.mirror:
            self.mirror.stop()
            self.mirror.detach()
        self.kept.let_go()
        self.state.let_go()
        self.regions.watch = StateWatch()
        self.search = PeriodicSearch(self.state)


def _settings_of(param_group: dict[str, Any]) -> dict[str, Any]:
    return {name: setting for name, setting in param_group.items() if name != "params"}
