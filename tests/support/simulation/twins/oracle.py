"""Compares a job with its twin (P15, P17), and with what the product has promised (P16) and told (P18).

It reads only the models of the two jobs, never a record of the product's, and shares no rule with it.
The price that P15 allows is spelled out here and nowhere else.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise, zip_longest

from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from tests.support.simulation.job import Cause
from tests.support.simulation.twins.job import (
    RESULT,
    Attempt,
    Interruption,
    JobCopy,
    TrueSnapshot,
    checkpoint_steps,
)
from tests.support.simulation.twins.plan import REQUEST_TROUBLES, End, Handler, Loading, Rows, Trouble
from tests.support.simulation.twins.requests import request_faults

_JOINS_WITHIN = 6.0
_TICK = 1.0
"""The job acts once a second, so its times are no more exact than this."""
_AT_ONCE = 4.0
"""The seconds in which a node finds out that a save can't fit."""
_AGENTS_RESTART = 10.0
"""For so long, a wrapper waits for an agent that has died in a save."""
_LATE_TAKE = 60.0
"""A snapshot is fresh for the policy's interval, two takes, and this."""
_OWN_ENDS = (End.OWNERS_RESTART, End.UNEXPLAINED_FAULT)
_TAKE_AWAY_A_SAVE = (
    Trouble.SLOW_STORE,
    Trouble.FULL_STORE,
    Trouble.TAKES_FAIL,
    Trouble.AGENT_DIES,
    *REQUEST_TROUBLES,
)
_TAKE_AWAY_A_RESUME = (Trouble.RESTORES_FAIL, Trouble.CHANGED_ARGUMENTS)
_START_LINES = ("from the top", "from the beginning")


def differences(ours: JobCopy, twin: JobCopy) -> list[str]:
    """Return each way in which a job has fared worse than allowed. Call this when both have ended.

    Each begins with the promise's number and a kind, as in `P15 work:`.
    """
    lines = [f"P10 twice: {overlap}" for overlap in ours.overlaps]
    lines += _final_state(ours, twin)
    for own, twins in zip(ours.interruptions, twin.interruptions, strict=False):
        # An overlapping event finds the two at different points. What it may cost is checked as P18.
        if not (own.episode.phase or _is_overlapped(own) or _is_overlapped(twins)):
            lines += _signal(own, twins)
            lines += _work(own, twins)
    for own, twins in zip_longest(ours.interruptions, twin.interruptions[: len(ours.interruptions)]):
        lines += _promise(own, twins)
    lines += _unprovoked_ends(ours)
    lines += _rows(ours)
    lines += _saved_work(ours)
    lines += _work_after_the_finish(ours, twin)
    lines += _owners_restarts(ours)
    if RESULT in ours.files and RESULT in twin.files:
        lines += _output_and_files(ours, twin)
    return lines


# -- what has happened ----------------------------------------------------------------------------


def _next_attempt(interruption: Interruption) -> Attempt | None:
    """Return the attempt with which the job has really gone on. One that has failed by itself has not."""
    attempts = interruption.attempt.copy.attempts
    later = attempts[attempts.index(interruption.attempt) + 1 :]
    have_run = (attempt for attempt in later if attempt.began_at and attempt.memory.step > attempt.first_step)
    return next((attempt for attempt in have_run if not attempt.has_failed_by_itself), None)


def _is_overlapped(interruption: Interruption) -> bool:
    """Return whether another event has struck before the attempt had ended."""
    attempt = interruption.attempt
    others = (other for other in attempt.copy.interruptions if other is not interruption)
    return any(interruption.at <= other.at <= (attempt.ended_at or math.inf) for other in others)


def _was_resumed(interruption: Interruption) -> bool:
    attempts = interruption.attempt.copy.attempts
    later = attempts[attempts.index(interruption.attempt) + 1 :]
    return next((attempt.is_resumed for attempt in later if attempt.began_at), False)


def _goes_on_from(interruption: Interruption) -> int:
    """Return the step from which the job has gone on; if it has not, from which its owner could start it."""
    attempt = _next_attempt(interruption)
    if attempt:
        return attempt.first_step
    copy = interruption.attempt.copy
    if RESULT in copy.files:
        return copy.plan.length
    # At the job's end, a keeper puts back what was set aside. None runs here.
    files = copy.set_aside | copy.files
    return 0 if copy.kind.loading is Loading.NEVER else max(checkpoint_steps(files), default=0)


def _lost_steps(interruption: Interruption) -> int:
    return interruption.attempt.memory.step - _goes_on_from(interruption)


def _newest_snapshot(copy: JobCopy, moment: float) -> TrueSnapshot | None:
    return next((one for one in reversed(copy.snapshots) if one.at + one.seconds <= moment), None)


def _is_fresh(snapshot: TrueSnapshot, attempt: Attempt, moment: float) -> bool:
    # While a job waits in the queue, it does no work that it could lose.
    safe_at = max(snapshot.at, attempt.began_at) if attempt.is_resumed else snapshot.at
    return moment - safe_at <= attempt.copy.plan.take_every + 2 * snapshot.seconds + _LATE_TAKE + _AT_ONCE


def _signal_delay(interruption: Interruption) -> float | None:
    signalled_at = interruption.attempt.signalled_at
    return None if signalled_at is None else signalled_at - interruption.at


def _may_fit(interruption: Interruption) -> bool:
    """Return whether a save could be expected to fit, by the job's quickest take so far."""
    copy = interruption.attempt.copy
    earlier = [snapshot.seconds for snapshot in copy.snapshots if snapshot.at < interruption.at]
    usable = interruption.episode.grace / (2 if copy.kind.has_handler else 1) + interruption.added_grace
    return min(earlier, default=0.0) < usable


# -- the checks -----------------------------------------------------------------------------------


def _final_state(ours: JobCopy, twin: JobCopy) -> Iterator[str]:
    if ours.hold:
        yield f"P18 held: {ours.name} is left held, as {ours.hold}"
    elif not ours.final_state:
        yield f"P15 state: {ours.name} has not ended, and its twin has, as {twin.final_state}"
    elif RESULT in twin.files and RESULT not in ours.files and not _could_not_restart_itself(ours, twin):
        yield f"P15 state: {ours.name} has ended unfinished as {ours.final_state}, and its twin has finished"
    elif _has_ended_alike(ours, twin) and ours.final_state != twin.final_state and not _has_exited_late(ours):
        yield f"P15 state: {ours.name} has ended as {ours.final_state}, and its twin as {twin.final_state}"


def _has_ended_alike(ours: JobCopy, twin: JobCopy) -> bool:
    """Return whether both have finished, or the same event has ended both."""
    if RESULT in ours.files:
        return RESULT in twin.files
    return RESULT not in twin.files and len(ours.interruptions) == len(twin.interruptions)


def _has_exited_late(ours: JobCopy) -> bool:
    """Return whether Slurm has ended an unfinished job whose twin has exited within the grace time."""
    if ours.final_state != "PREEMPTED" or RESULT in ours.files:
        return False
    last = ours.interruptions[-1]
    # Its signal was held, and its handler needs more than the half of the grace time that is its due.
    if ours.kind.has_handler and ours.kind.handler_seconds > last.episode.grace / 2 and _may_fit(last):
        return True
    # It has waited for its start while Slurm did not answer.
    if last.at < (ours.attempts[-1].began_at or math.inf) and _is_unexplained(last):
        return True
    # Its wrapper could not yet tell that its dead agent had not saved it. An exit would end a saved job.
    episode = last.episode
    return episode.trouble is Trouble.AGENT_DIES and episode.grace < episode.delay + _AGENTS_RESTART


def _could_not_restart_itself(ours: JobCopy, twin: JobCopy) -> bool:
    """Return whether the handler that arranges the job's restart has needed more time than is its due."""
    arranges_restart = ours.kind.handler in (Handler.REQUEUES, Handler.SUBMITS)
    last = ours.interruptions[-1:]
    if not (arranges_restart and last) or _next_attempt(last[0]):
        return False
    twins = twin.interruptions[len(ours.interruptions) - 1 :]
    return _may_be_cut(last[0], twins[0]) if twins else _needs_more_than_half(last[0])


def _signal(own: Interruption, twins: Interruption) -> Iterator[str]:
    attempt = own.attempt
    twins_delay = _signal_delay(twins)
    if own.episode.end is not End.PREEMPTION or twins_delay is None:
        return
    grace = own.episode.grace
    delay = _signal_delay(own)
    held = (attempt.ended_at - own.at if delay is None else delay) - twins_delay
    if held > _AT_ONCE and not _may_fit(own):
        yield f"P15 held: the signal of {attempt} was held for {held:.0f} s, for a save that could not fit"
    if not attempt.copy.kind.has_handler:
        return
    if delay is None and attempt.memory.step >= attempt.copy.plan.length:  # it has finished meanwhile
        return
    if delay is None:
        yield f"P15 signal: {attempt} handles SIGTERM, and has never got it"
    elif held > grace / 2 + own.added_grace and not _has_waited_for_slurm(own, twins):
        yield f"P15 signal: {attempt} has got its SIGTERM {held:.1f} s late, of a grace time of {grace} s"
    elif twins.attempt.has_handled_signal and not attempt.has_handled_signal and not _may_be_cut(own, twins):
        yield f"P15 signal: {attempt} was ended in its handler, which its twin has finished"


def _has_waited_for_slurm(own: Interruption, twins: Interruption) -> bool:
    """Return whether a SIGTERM was held only for the seconds in which `squeue` has failed to explain it."""
    sent_at = own.at + (_signal_delay(twins) or 0)  # a batch script gets it after its grace time
    signalled_at = own.attempt.signalled_at
    if signalled_at is None or signalled_at - sent_at > _AT_ONCE:
        return False
    return any(kind == "squeue" and sent_at <= at < signalled_at for at, kind in request_faults.failures)


def _may_be_cut(own: Interruption, twins: Interruption) -> bool:
    """Return whether a handler that was ended needs more time than we must leave it, or than its twin had.

    A twin's handler of 2 s may finish in a `KillWait` of 2 s only because the job acts once a second.
    """
    if _needs_more_than_half(own) or _has_waited_for_slurm(own, twins):
        return True
    attempt = own.attempt
    twins_delay = _signal_delay(twins)
    if attempt.signalled_at is None or attempt.has_handled_signal or twins_delay is None:
        return False
    twins_time = attempt.ended_at - (own.at + twins_delay)
    return round(twins_time, 1) <= attempt.copy.kind.handler_seconds


def _needs_more_than_half(interruption: Interruption) -> bool:
    """Return whether a handler was cut short by the price of a held notice: half of the grace time."""
    attempt = interruption.attempt
    # While requests fail, a node can't tell that the notice is too short for a save.
    may_be_held = _may_fit(interruption) or interruption.episode.trouble in REQUEST_TROUBLES
    if attempt.signalled_at is None or attempt.has_handled_signal or not may_be_held:
        return False
    return attempt.ended_at - attempt.signalled_at + _TICK >= interruption.episode.grace / 2


def _work(own: Interruption, twins: Interruption) -> Iterator[str]:
    # A job that has worked on through a held notice may repeat more, and yet be no further back. One that
    # was saved early in its grace time may be further back, and yet repeat nothing.
    excess = min(_lost_steps(own) - _lost_steps(twins), _goes_on_from(twins) - _goes_on_from(own))
    if excess <= 0 or _may_be_cut(own, twins) or _has_lost_only_since_a_fresh_snapshot(own):
        return
    # A move is a requeue, after which a script may pass its newest checkpoint.
    if own.episode.end is End.SICK_NODE and own.attempt.copy.kind.loading is Loading.ARGUMENT:
        return
    if _was_paused_over_a_checkpoint(own, twins) or _has_fallen_back_after_an_early_save(own, twins):
        return
    yield (
        f"P15 work: {own.attempt} has lost {_lost_steps(own)} steps and goes on from {_goes_on_from(own)}; "
        f"its twin has lost {_lost_steps(twins)} and goes on from {_goes_on_from(twins)}"
    )


def _ended_at_its_resume(interruption: Interruption) -> Attempt | None:
    """Return a last attempt that has made no step, if its owner can start the job from where it began."""
    last = interruption.attempt.copy.attempts[-1]
    has_begun = last is not interruption.attempt and last.began_at
    return last if has_begun and _goes_on_from(interruption) >= last.first_step else None


def _has_lost_only_since_a_fresh_snapshot(interruption: Interruption) -> bool:
    attempt = interruption.attempt
    resumed = _next_attempt(interruption) or _ended_at_its_resume(interruption)
    if not (resumed and resumed.is_resumed):
        return False
    # A job that has answered a notice has written the checkpoint that it wants to go on from.
    had_notice = interruption.episode.end is End.PREEMPTION and not _has_died_unrecorded(interruption)
    if had_notice and attempt.has_handled_signal and attempt.copy.kind.checkpoints_at_sigterm:
        return False
    snapshot = next(one for one in reversed(attempt.copy.snapshots) if one.step == resumed.first_step)
    return _is_fresh(snapshot, attempt, attempt.ended_at)


def _has_died_unrecorded(notice: Interruption) -> bool:
    """Return whether a node was lost while all requests still failed, so that nobody knows of its notice."""
    if notice.episode.trouble is not Trouble.REQUESTS_FAIL:
        return False
    losses = (
        one for one in notice.attempt.copy.interruptions if one.episode.end in (End.NODE_DEATH, End.REBOOT)
    )
    return any(0 < loss.at - notice.at < notice.episode.away for loss in losses)


def _was_paused_over_a_checkpoint(own: Interruption, twins: Interruption) -> bool:
    """Return whether only pauses have kept the job from a checkpoint of its twin's grace time."""
    attempt = own.attempt
    every = attempt.copy.kind.checkpoint_every
    has_lived_as_long = attempt.ended_at - own.at + _TICK >= twins.attempt.ended_at - twins.at
    is_behind = attempt.memory.step < _goes_on_from(twins)
    return has_lived_as_long and is_behind and _lost_steps(own) < max(every, 1)


def _has_fallen_back_after_an_early_save(own: Interruption, twins: Interruption) -> bool:
    """Return whether a job that was saved before its twin had a signal goes on from its own last checkpoint.

    Slurm signals a batch script only at the end of the grace time, so the twin has reached a later one.
    """
    kind = own.attempt.copy.kind
    has_left_early = _is_saved(own) and own.attempt.memory.step < twins.attempt.memory.step
    is_at_last_checkpoint = _lost_steps(own) < kind.checkpoint_every and not kind.checkpoints_at_sigterm
    return has_left_early and is_at_last_checkpoint and not _was_resumed(own)


def _unprovoked_ends(ours: JobCopy) -> Iterator[str]:
    """Only an event may end a job. One that fails while it repeats work is judged by what becomes of it."""
    interrupted = [one.attempt for one in ours.interruptions if one.episode.end is not End.SUSPENSION]
    for attempt in ours.attempts:
        has_worked = attempt.memory.step > attempt.first_step
        is_explained = attempt in interrupted or attempt.has_failed_by_itself
        if has_worked and attempt.ended_at and not is_explained and attempt.memory.step < ours.plan.length:
            yield f"P15 ended: {attempt} was ended at step {attempt.memory.step}, without any event"


def _rows(ours: JobCopy) -> Iterator[str]:
    for attempt in ours.attempts:
        if attempt.is_resumed and attempt.began_at and attempt.first_rows != attempt.memory.rows:
            counts = [len(rows.split()) for rows in (attempt.first_rows, attempt.memory.rows)]
            yield f"P17 rows: {attempt} has resumed beside {counts[0]} rows, and its snapshot had {counts[1]}"


def _output_and_files(ours: JobCopy, twin: JobCopy) -> Iterator[str]:
    missing = set(twin.output[: twin.output.index("done")]) - set(ours.output)
    if missing:
        yield f"P15 output: {ours.name} lacks {len(missing)} lines of its twin's, such as {min(missing)!r}"
    # A scheduler that has given up an attempt starts the next, whatever becomes of the first.
    given_up = [one.attempt for one in ours.interruptions if one.is_failed_at_once]
    uncounted = sum(attempt.memory.step >= ours.plan.length for attempt in given_up)
    if ours.output.count("done") - twin.output.count("done") > uncounted:
        yield f"P15 output: {ours.name} has finished {ours.output.count('done')} times"
    own_files = _lasting_files(ours)
    for name, content in _lasting_files(twin).items():
        if own_files.get(name) != content:
            yield f"P15 files: {name} of {ours.name} is {own_files.get(name)!r}, and its twin's {content!r}"


def _lasting_files(copy: JobCopy) -> dict[str, str]:
    """Return the result and the last regular checkpoint. Those at a SIGTERM depend on its instant."""
    every = copy.kind.checkpoint_every
    last = str(copy.plan.length // every * every) if every else None
    return {name: file.content for name, file in copy.files.items() if name == RESULT or file.content == last}


def _promise(interruption: Interruption, twins: Interruption | None) -> Iterator[str]:
    attempt = interruption.attempt
    copy = attempt.copy
    if not interruption.was_protected:
        return
    snapshot = _newest_snapshot(copy, interruption.at)
    if snapshot is None or not _is_fresh(snapshot, attempt, interruption.asked_at):
        yield f"P16 stale: {attempt} was called protected without a fresh snapshot"
        return
    if _was_resumed(interruption) or attempt.memory.step >= copy.plan.length:
        return
    # The job has replaced itself. To resume it as well would make it run twice (P10).
    if attempt.has_submitted_successor:
        return
    # The owner has asked for a start from the top. Its line and its count are checked as P18.
    if interruption.episode.end is End.OWNERS_RESTART or _has_ended_at_a_short_notice(interruption):
        return
    # Without evidence against a node, the job fails as its twin does.
    if interruption.episode.end is End.UNEXPLAINED_FAULT:
        return
    # The job's own checkpoint may win, if it is no older than the snapshot.
    if _next_attempt(interruption) and _goes_on_from(interruption) >= snapshot.step:
        return
    if not (
        _has_had_a_later_fault(interruption, snapshot) or _has_missed_its_only_chance(interruption, twins)
    ):
        yield f"P16 resume: {attempt} was called protected, and has not resumed"
    elif not interruption.explanation:
        yield f"P16 silent: {attempt} was called protected and has not resumed, and the status gives no cause"


def _has_ended_at_a_short_notice(interruption: Interruption) -> bool:
    """Return whether a later notice has ended the waiting job for good, before a runner could see it."""
    copy = interruption.attempt.copy
    last = copy.interruptions[-1]
    is_short = last.episode.end is End.PREEMPTION and last.episode.grace < _AT_ONCE
    has_run_again = any((attempt.began_at or 0) > interruption.at for attempt in copy.attempts)
    return last is not interruption and is_short and not has_run_again


def _is_saved(interruption: Interruption) -> bool:
    attempt = interruption.attempt
    saves = (snapshot for snapshot in attempt.copy.snapshots if not snapshot.is_regular)
    return any(interruption.at < save.at < attempt.ended_at for save in saves)


def _has_missed_its_only_chance(own: Interruption, twins: Interruption | None) -> bool:
    """Return whether a fault has cost the save of a job that its scheduler does not start again by itself."""
    episode = own.episode
    # Otherwise a regular take has met the fault, and the status had to know of it.
    is_new = episode.lead <= own.attempt.copy.plan.take_every
    is_restarted = twins is not None and _next_attempt(twins) is not None
    return episode.trouble in _TAKE_AWAY_A_SAVE and is_new and not (is_restarted or _is_saved(own))


def _has_had_a_later_fault(interruption: Interruption, snapshot: TrueSnapshot) -> bool:
    if interruption.episode.trouble in _TAKE_AWAY_A_RESUME:
        return True
    copy = interruption.attempt.copy
    # An open file is put back, but not a closed one, and not after the script has run again.
    if copy.kind.script_empties_rows:
        return True
    has_lost_work = interruption.attempt.memory.step > snapshot.step and not _is_saved(interruption)
    if copy.kind.rows is Rows.CLOSED and has_lost_work:
        return True
    # A script that passes its newest checkpoint changes the arguments by itself.
    anew = _next_attempt(interruption)
    if anew and anew.memory.command != interruption.attempt.memory.command:
        return True
    # Nothing tells us whether a job loads the checkpoint that it has written after its snapshot.
    every = copy.kind.checkpoint_every
    has_regular_one = every and interruption.attempt.memory.step // every * every > snapshot.step
    has_last_one = interruption.attempt.has_handled_signal and copy.kind.checkpoints_at_sigterm
    return bool(has_regular_one or has_last_one) and not _is_saved(interruption)


# -- saved work (P18) -----------------------------------------------------------------------------


def _saved_work(ours: JobCopy) -> Iterator[str]:
    """Each start from the top in place of a snapshot has its line, one count, and a cause that is true."""
    starts = [attempt for attempt in ours.attempts if attempt.ranks and not attempt.is_resumed]
    for previous, start in pairwise(starts):
        snapshot = _newest_snapshot(ours, start.created_at)
        # An earlier start has given that one up. A successor is another job, and finished work needs none.
        if snapshot is None or snapshot.at < previous.created_at:
            continue
        if snapshot.step <= previous.first_step:  # it has saved no work
            continue
        attempts = _attempts_since(snapshot, start)
        if any(one.has_submitted_successor or one.memory.step >= ours.plan.length for one in attempts):
            continue
        ends = (one.at for one in ours.interruptions if one.episode.end is not End.SUSPENSION)
        until = next((at for at in ends if at > start.created_at), math.inf) + _TICK
        # What is told after the next snapshot is about that one.
        until = min([until, *(later.at for later in ours.snapshots if later.at > start.created_at)])
        lines = [line for at, line in ours.our_lines if snapshot.at < at < until]
        causes = [count.cause for count in ours.counted_starts if snapshot.at < count.at < until]
        what = f"{start} has started from the top, in place of its snapshot of step {snapshot.step}"
        if not any(words in line for line in lines for words in _START_LINES):
            yield f"P18 line: {what}, and its output does not say so"
        if len(causes) != 1:
            yield f"P18 count: {what}, and that is counted {len(causes)} times"
        elif causes[0] not in _true_causes(snapshot, start):
            yield f"P18 cause: {what}, as {causes[0]}, which is not true"
    # A pod that has stayed for a restore owes its failure once that is given up. That may end its Job.
    if len(ours.counted_starts) >= max(len(starts), 1) + (ours.final_state == "Failed"):
        yield f"P18 count: {ours.name} has had fewer starts from the top than are counted"


def _attempts_since(snapshot: TrueSnapshot, start: Attempt) -> list[Attempt]:
    """Return the attempt of which the snapshot was taken, and those between it and a start."""
    earlier = [attempt for attempt in start.copy.attempts if attempt.created_at < start.created_at]
    taken = max(number for number, attempt in enumerate(earlier) if attempt.created_at < snapshot.at)
    return earlier[taken:]


def _true_causes(snapshot: TrueSnapshot, start: Attempt) -> set[OutcomeCause]:
    """Return the causes for which a snapshot may be given up. No fault here lasts for `resume_wait`."""
    copy = start.copy
    attempts = _attempts_since(snapshot, start)
    events = [one for one in copy.interruptions if one.attempt in attempts and one.at < start.created_at]
    has_failed = any(attempt.has_failed_by_itself for attempt in attempts)
    has_other_rows = copy.kind.script_empties_rows or start.first_rows != snapshot.memory.rows
    has_failed_restore = any(snapshot.at < at < start.created_at for at in copy.failed_restores)
    has_answered = any(_may_prefer_checkpoint(snapshot, one) for one in events)
    server = copy.kind.server
    first_start = start.created_at - (server.starts_in if server else 0)
    truths = {
        OutcomeCause.OWN_END: has_failed or any(one.episode.end in _OWN_ENDS for one in events),
        OutcomeCause.CHANGED: start.memory.command != snapshot.memory.command,
        OutcomeCause.FILES_CHANGED: copy.kind.rows is not Rows.NONE and has_other_rows,
        OutcomeCause.OWN_CHECKPOINT: has_answered,
        OutcomeCause.RESTORE_FAILED: has_failed_restore,
        OutcomeCause.FAILED_REPEATING_WORK: has_failed,
        # Its upload has ended between the restorer's listing and the tasks' start.
        OutcomeCause.NO_SNAPSHOT: first_start - (snapshot.at + snapshot.seconds) < 1,
        # The trainer had not yet joined its server.
        OutcomeCause.UNPROTECTED: bool(server)
        and any(one.at < one.attempt.created_at + _JOINS_WITHIN for one in events),
    }
    return {cause for cause, is_true in truths.items() if is_true}


def _may_prefer_checkpoint(snapshot: TrueSnapshot, interruption: Interruption) -> bool:
    """Return whether the job has answered a notice with a checkpoint, or has one that is newer than a stale
    snapshot.
    """
    attempt = interruption.attempt
    episode = interruption.episode
    if attempt.checkpointed_at <= snapshot.at or (not snapshot.is_regular and snapshot.at > interruption.at):
        return False
    # Only the scheduler can tell a notice from another SIGTERM.
    was_sent_one = attempt.signalled_at or any(rank.cause is Cause.CONTAINER for rank in attempt.ranks)
    may_be_notice = episode.end is End.PREEMPTION or (_is_unexplained(interruption) and was_sent_one)
    if may_be_notice and attempt.checkpointed_at >= interruption.at:
        return True
    safe_at = max(snapshot.at, attempt.began_at)
    is_late = (attempt.ended_at or math.inf) - safe_at > attempt.copy.plan.take_every
    return is_late and episode.trouble in (*_TAKE_AWAY_A_SAVE, Trouble.NO_RUNNER)


def _is_unexplained(interruption: Interruption) -> bool:
    return interruption.attempt.copy.plan.episodes[0].trouble in REQUEST_TROUBLES


def _owners_restarts(ours: JobCopy) -> Iterator[str]:
    """An owner who restarts a job may want it to load new code. Any sign of a fault outweighs that."""
    events = [one for one in ours.interruptions if one.episode.end is not End.SUSPENSION]
    for restart in (one for one in events if one.episode.end is End.OWNERS_RESTART):
        resumed = next((one for one in ours.attempts if (one.began_at or 0) > restart.at), None)
        if not (resumed and resumed.is_resumed) or _is_unexplained(restart):
            continue
        if not any(restart.at < one.at < resumed.began_at for one in events):
            yield f"P15 restart: {resumed} has resumed, although its owner had restarted the job"


def _work_after_the_finish(ours: JobCopy, twin: JobCopy) -> Iterator[str]:
    def repeats(copy: JobCopy) -> list[Attempt]:
        # A scheduler that has given up an attempt starts the next, whatever becomes of the first.
        given_up = [one.attempt for one in copy.interruptions if one.is_failed_at_once]
        finished = (
            one for one in copy.attempts if one.memory.step >= copy.plan.length and one not in given_up
        )
        finished_at = min((attempt.ended_at or math.inf for attempt in finished), default=math.inf)
        return [attempt for attempt in copy.attempts if (attempt.began_at or 0) > finished_at]

    for attempt in repeats(ours)[len(repeats(twin)) :]:
        yield f"P18 again: {attempt} has run after the job had finished"
