"""Which of a Slurm job's steps form a gang, and how its members find each other after a requeue. No I/O.

A gang is one `ProtectedStep` whose trees are the tasks of its members. It keeps the id of its first member
for as long as any member runs. Each change of members begins an incarnation (docs/internals/slurm-gangs.md).

Invariant: a gang resumes only when each of its members has a step that waits in its place.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count

from cw_snapshot.coordinator.records.commands import digests_of
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, StepStartDecision, gang_name
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

JOINS_WITHIN = 300.0
"""A step that starts so many seconds after a gang's last member joins it only if the two are seen to talk.
It may be an hourly evaluation, which the script would not start again for an hour.
"""
_PROMPT_SECONDS = 3.0
"""A script that has started its last step so soon after a server has hardly waited for that."""
_SLACK_SECONDS = 5.0
_OF_COMMAND = (
    *("step", "size", "digests", "folder", "layout", "variables", "dates", "container", "container_digests"),
    *("each_variable", "script_variables", "listens", "is_called", "is_refused", "lead"),
)
"""The fields that describe one srun. All others are about the job that its tasks belong to."""


def partner_of(record: SlurmJobRecord, new: ProtectedStep) -> ProtectedStep | None:
    """Return the running step or gang that a new step is to join; None if it is a job of its own."""
    if record.saves:
        return None
    for step in record.running:
        if step.id in (record.joins.get(new.step), new.id):
            return step
    return next(_unasked_partners(record, new.began), None) if _joins_unasked(new) else None


def _unasked_partners(record: SlurmJobRecord, began: float) -> Iterator[ProtectedStep]:
    return (
        step for step in record.running if _joins_unasked(step) and abs(began - step.began) < JOINS_WITHIN
    )


def note_missed_member(record: SlurmJobRecord, number: str, began: float) -> None:
    """Mark the steps that must not resume, since a notice has come before this one could join them.

    A server that a save has stopped shows no evidence, and a single step is too young to have much to lose.
    """
    if number == BATCH or any(number in step.numbers for step in record.current):
        return
    for step in _unasked_partners(record, began):
        if not step.members or any(member.is_called for member in step.members):
            step.missed_member = number


def _joins_unasked(step: ProtectedStep) -> bool:
    """A gang has no replay, and no snapshot if one member can't be taken. Those prices need evidence."""
    return not (step.has_hook or step.is_refused)


def has_lost_members(step: ProtectedStep) -> bool:
    """Return whether a gang is to go on without some members, which have ended."""
    remaining = [member for member in step.members if member.state != "finished"]
    if len(remaining) in (0, len(step.members)) or any(member.absence for member in remaining):
        return False
    # The servers of a failed trainer are of no use, and their snapshots would replace those with its work.
    return not (step.has_failed and any(member.is_called for member in step.members))


def regrouped(record: SlurmJobRecord, step: ProtectedStep, new: Sequence[ProtectedStep]) -> ProtectedStep:
    """Return a step or gang without its finished members, and with these new ones."""
    # The time for which the job has waited in the queue is no part of a lead.
    began = max([step.began, record.started, *(single.began for single in new)])
    members = _members(record, step, new, began)
    whole = members[0] if len(members) == 1 else _as_one(members)
    return replace(
        _with_command(step, whole),
        members=members if len(members) > 1 else [],
        began=began if new else step.began,
        logs={path: size for single in (step, *new) for path, size in single.logs.items()},
        declines_recovery=any(single.declines_recovery for single in (step, *new)),
        has_hook=False,
        absence="",
        has_failed=False,
        forecast="",
        missed_member="",
        requested_snapshot="",
    )


def _members(
    record: SlurmJobRecord, step: ProtectedStep, new: Sequence[ProtectedStep], last_began: float
) -> list[ProtectedStep]:
    used_ids = {part.id for other in (step, *record.steps) for part in (other, *other.members)}
    free_ids = (job for job in (f"{step.id}-m{number}" for number in count()) if job not in used_ids)
    since_last = last_began - max(step.began, record.started)
    staying = (member for member in step.members if member.state != "finished")
    members = [replace(member, lead=member.lead + since_last) for member in staying]
    for single in new if step.members else [step, *new]:
        lead = last_began - max(single.began, record.started)
        member = ProtectedStep(next(free_ids), "", single.attempt, 0, single.digests, single.adopted)
        members.append(replace(_with_command(member, single), lead=lead))
    least = min(member.lead for member in members)
    return [replace(member, lead=member.lead - least) for member in members]


def _with_command(step: ProtectedStep, source: ProtectedStep) -> ProtectedStep:
    return replace(step, **{name: getattr(source, name) for name in _OF_COMMAND})


def _as_one(members: Sequence[ProtectedStep]) -> ProtectedStep:
    name = gang_name(member.step for member in members)
    digests = digests_of([member.digests.exact for member in members])
    return ProtectedStep("", name, 0, sum(member.size for member in members), digests, 0, members[0].folder)


def note_regrouping(record: SlurmJobRecord, gang: ProtectedStep) -> None:
    """Record the result of `regrouped`. Members that have left stay as finished steps, which run again."""
    old = next((step for step in record.on_nodes if step.id == gang.id), None)
    if old is None or record.saves:
        return
    left = [replace(member, attempt=old.attempt) for member in old.members if member.state == "finished"]
    place = record.steps.index(old)
    record.steps[place : place + 1] = [*left, gang]
    record.forget_reasons(gang.step)
    # A failure after a resume is judged by the entry of the step's present name.
    if old.step in record.starts and record.starts[old.step].id == gang.id:
        start = record.starts.pop(old.step)
        record.starts = {key: other for key, other in record.starts.items() if key not in gang.numbers}
        record.starts[gang.step] = start


def gathering(record: SlurmJobRecord, number: str) -> ProtectedStep | None:
    """Return the saved gang of which this step is a member, while others have yet to arrive."""
    saved = record.saved_for(number)
    return saved if saved and saved.id != record.starts[number].id else None


def note_arrival(record: SlurmJobRecord, number: str, now: float) -> None:
    """Note that a member has passed its checks. With the last one, all get one entry in `starts`."""
    gang = gathering(record, number)
    if gang is None:
        return
    record.starts[number].has_arrived = True
    numbers = {start.id: key for key, start in record.starts.items() if start.has_arrived}
    if all(member.id in numbers for member in gang.members):
        for member in gang.members:
            del record.starts[numbers[member.id]]
        name = gang_name(numbers[member.id] for member in gang.members)
        record.starts[name] = StepStartDecision("waiting", gang.id, gathered_at=now)


def starts_afresh(record: SlurmJobRecord, gang: ProtectedStep, member: ProtectedStep, waited: float) -> bool:
    """Return whether a waiting member is to run its command, since the script may wait for that server."""
    arrived_ids = {start.id for start in record.starts.values()}
    awaits_later = any(other.lead < member.lead for other in gang.members if other.id not in arrived_ids)
    has_later = any(other.lead == 0 for other in gang.members if other.id in arrived_ids)
    if not (member.listens and awaits_later) or has_later:
        return False
    # A training listens too, for its own ranks. Its fresh start could change its files, and so cost the
    # snapshot. So without evidence that it serves, the script first gets the time that it has needed before.
    if member.is_called and member.lead > _PROMPT_SECONDS:
        return True
    return waited > member.lead + _SLACK_SECONDS
