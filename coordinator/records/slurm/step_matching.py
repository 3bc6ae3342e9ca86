"""Chooses the saved step that a step continues after a requeue. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.commands import CommandDigests
from cw_snapshot.coordinator.records.slurm import step_variables
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, StepStartDecision
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


def match_step(
    record: SlurmJobRecord,
    number: str,
    size: int,
    digests: CommandDigests,
    variables: str,
    each_variable: Mapping[str, str] | None = None,
) -> None:
    """Choose which saved step, if any, the waiting step `number` continues, and note that in `starts`.

    The other arguments describe the waiting step, as the fields of `WrappedTask` do.
    """
    if record.start_key(number) in record.starts:
        return
    inherited = record.inherited
    namesakes = [step for step in _singles(record.resumable) if step.step == number]
    if inherited and namesakes:  # that digest has the submitting shell's variables, so the number must do
        variables = namesakes[0].variables
    saved = _best_saved_step(record, number, size, digests, variables)
    difference = saved and number != BATCH and other_variables(record, saved, each_variable or {})
    if saved and not difference:
        has_old_time = saved.digests.exact != digests.exact
        record.starts[number] = StepStartDecision("waiting", saved.id, has_old_time=has_old_time)
        return
    before = "at its snapshot" if inherited else "before the requeue"
    if saved and (record.must_resume or saved.step == number):
        why = f"step {number} {difference} than {before}"
    elif namesakes and _replaces_namesake(record, number, digests, variables):
        why = f"step {number} has another command, folder, environment or size than {before}"
        saved = _unclaimed_member(record, number)
    else:  # the step replaces no saved one, which may yet come under another number
        why = ""
        saved = None
    record.starts[number] = StepStartDecision("waiting", saved.id if saved else "")
    record.start_anew(number, why, OutcomeCause.CHANGED)


def _gang_with(record: SlurmJobRecord, number: str) -> ProtectedStep | None:
    return next((step for step in record.resumable if step.members and number in step.numbers), None)


def _unclaimed_member(record: SlurmJobRecord, number: str) -> ProtectedStep | None:
    members = _unclaimed(record) if _gang_with(record, number) else ()
    return next((member for member in members if member.step == number), None)


def _replaces_namesake(record: SlurmJobRecord, number: str, digests: CommandDigests, variables: str) -> bool:
    """Return whether a step that matches no saved one has come in place of the saved one of its number."""
    gang = _gang_with(record, number)
    if gang and any(start.id == gang.id for start in record.starts.values()):
        return False  # an earlier member has given the cause for all
    if gang and _may_have_probes(gang) and not record.must_resume:
        return False
    return not _has_finished_before(record, digests, variables)


def _may_have_probes(gang: ProtectedStep) -> bool:
    """Return whether short steps have run between its members, as to ask a server whether it is ready. Their
    number varies, so one may get a member's number. `passed_by` tells later if that was no probe.
    """
    numbers = sorted(map(int, gang.numbers))
    return numbers[-1] - numbers[0] >= len(numbers)


def _singles(steps: Iterable[ProtectedStep]) -> list[ProtectedStep]:
    return [single for step in steps for single in step.singles]


def _unclaimed(record: SlurmJobRecord) -> list[ProtectedStep]:
    """Return the saved steps and members that no step of this attempt is to continue or replace."""
    claimed_ids = {start.id for start in record.starts.values()}
    singles = _singles(step for step in record.resumable if step.id not in claimed_ids)
    return [step for step in singles if step.id not in claimed_ids]


def other_variables(record: SlurmJobRecord, saved: ProtectedStep, each_variable: Mapping[str, str]) -> str:
    """As `step_variables.difference`, for a saved step and the one that waits in its place."""
    of_shell = record.inherited.shell_variables if record.inherited else ""
    return step_variables.difference(saved.each_variable, each_variable, of_shell, saved.script_variables)


def _has_finished_before(record: SlurmJobRecord, digests: CommandDigests, variables: str) -> bool:
    steps = _singles(record.steps)
    finished = (step for step in steps if (step.state, step.digests.exact) == ("finished", digests.exact))
    return any(record.inherited or step.variables == variables for step in finished)


def lookalike(record: SlurmJobRecord, size: int, digests: CommandDigests, variables: str) -> str:
    """Return the id of the saved step whose work a step repeats that was not told to ask; empty if none."""
    saved = _best_saved_step(record, "", size, digests, variables)
    return saved.id if saved and saved.variables == variables else ""


def passed_by(record: SlurmJobRecord) -> list[ProtectedStep]:
    """Return the saved steps that no step has claimed, although a protected one has begun other work since.

    They may yet come, as after a preparing step whose command has changed, until `awaits_steps` is false or
    the job ends.
    """
    claimed_ids = {start.id for start in record.starts.values()}
    unclaimed = [step for step in record.resumable if step.id not in claimed_ids and step.step != BATCH]
    return [saved for saved in unclaimed if _has_other_work(record, saved)]


def _has_other_work(record: SlurmJobRecord, saved: ProtectedStep) -> bool:
    later = [
        step
        for step in _singles(record.steps)
        if step.attempt > saved.attempt and step.adopted >= saved.wait.restarted_at and step.step != BATCH
    ]
    repeated = {step.digests.without_times for step in _singles(record.steps) if step not in later}
    return any(step.digests.without_times not in repeated for step in later)


def awaits_steps(record: SlurmJobRecord) -> bool:
    """Return whether a step may still come in this attempt that asks whether it resumes a saved one."""
    earlier = [step for step in record.steps if step.attempt < record.attempt and step.step != BATCH]
    finished = [step for step in earlier if step.state == "finished"]
    asking = _singles((*record.resumable, *finished[:1]))
    return any(record.start_key(step.step) not in record.starts for step in asking)


def _best_saved_step(
    record: SlurmJobRecord, number: str, size: int, digests: CommandDigests, variables: str
) -> ProtectedStep | None:
    candidates = [step for step in _unclaimed(record) if step.size == size]
    # The same number is preferred, but not required: background steps get their numbers in any order.
    candidates.sort(key=lambda step: step.step != number)
    matches = [step for step in candidates if step.digests.exact == digests.exact]

    # If the job has only ever had step 0, there is no other to confuse it with. So its command may then
    # differ in a date or time, as in the name of the run.
    recorded_numbers = {step.step for step in _singles(record.steps) if step.step.isdecimal()}
    if number == "0" and recorded_numbers == {"0"}:
        matches += [step for step in candidates if step.digests.without_times == digests.without_times]

    certain_matches = [step for step in matches if not _may_be_another(record, step, number, variables)]
    return certain_matches[0] if certain_matches else None


def _may_be_another(record: SlurmJobRecord, saved: ProtectedStep, number: str, variables: str) -> bool:
    """Return whether a waiting step with a saved one's command may be another step of the script."""
    steps_with_same_command = [
        step
        for step in _singles(record.steps)
        # The earlier containers of a step are not other steps.
        if step.digests == saved.digests
        and step.id != saved.id
        and not (step.step == saved.step and step.container != saved.container)
    ]
    finished = [step for step in steps_with_same_command if step.state == "finished"]
    # The script runs its finished steps again, and this may be one of them.
    if number != saved.step and any(step.variables == variables for step in finished):
        return True
    # This digest has more variables than `each_variable`, so it counts only among steps with one command.
    is_repeated = bool(finished) or any(step.step != saved.step for step in steps_with_same_command)
    return is_repeated and saved.variables != variables
