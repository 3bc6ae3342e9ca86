"""What `on_begin.py` does for a step that is a member of a saved gang, until all members have arrived."""

from __future__ import annotations

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.records.protection_switch import WHY_STARTED_ANEW, read_switch
from cw_snapshot.coordinator.records.slurm import gangs
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.local_tasks import AFRESH
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, numbers_in
from cw_snapshot.coordinator.slurm.node.caller import CallingTask
from cw_snapshot.coordinator.slurm.node.gang_places import GangPlace


def gather(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> SlurmJobRecord:
    """Note a member's arrival, or that its gang starts from the top. Return the record."""
    number = caller.step.step
    gang = gangs.gathering(record, number)
    member = record.awaited(number)
    if not (gang and member):
        return record
    anew = _why_anew(caller, record, gang, seconds_left + member.lead)
    if anew:
        return caller.documents.change(record, lambda stored: stored.start_anew(number, anew.why, anew.cause))
    if caller.facts.rank:
        return record
    now = runtime.time()
    return caller.documents.change_if_needed(record, lambda stored: gangs.note_arrival(stored, number, now))


def _why_anew(
    caller: CallingTask, record: SlurmJobRecord, gang: ProtectedStep, seconds_left: float
) -> StartAnew | None:
    if gang.state != "unfinished":  # it was ruled out, and has had its line
        return StartAnew(OutcomeCause.CHANGED, "")
    # The script may wait for that server for ever, or must learn of its end.
    if caller.facts.state == "exited":
        why = f"step {caller.step.step} has ended before the steps that were saved with it have started"
        return StartAnew(OutcomeCause.CHANGED, why)
    if seconds_left < 0:
        arrived_ids = {start.id for start in record.starts.values() if start.has_arrived}
        absent = [member.step for member in gang.members if member.id not in arrived_ids]
        why = f"its script has not started step {absent[0]} again, which was saved with others"
        return StartAnew(OutcomeCause.NOT_RESUMED_IN_TIME, why)
    if read_switch(caller.documents.store).is_off:
        return StartAnew(OutcomeCause.CHANGED, WHY_STARTED_ANEW)
    return None


def word_until_gathered(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> str:
    """Return the answer to a member that waits for others; empty for any other step."""
    gang = gangs.gathering(record, caller.step.step)
    member = record.awaited(caller.step.step)
    if not (gang and member):
        return ""
    waited = caller.facts.wait_seconds - seconds_left
    has_arrived = record.starts[caller.step.step].has_arrived
    return AFRESH if has_arrived and gangs.starts_afresh(record, gang, member, waited) else "restoring"


def as_one_step(caller: CallingTask, record: SlurmJobRecord) -> CallingTask:
    """Return a task with its rank in the gang whose entry in `starts` binds it, if there is one."""
    key = record.start_key(caller.step.step)
    gang = record.saved_for(key)
    if gang is None or key == caller.step.step:
        return caller
    before = gang.members[: numbers_in(key).index(caller.step.step)]
    return caller.placed(GangPlace(key, sum(member.size for member in before), gang.size))
