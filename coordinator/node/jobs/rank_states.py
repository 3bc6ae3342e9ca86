"""Tell a migration's coordinator whether a tree's ranks have their NCCL communicators."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.protocol.messages.topics import RanksAnswer, RanksQuestion
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks, describe_statuses
from cw_snapshot.snapshot.kernel import tree as trees


def answer(_node: str, settings: Settings, question: RanksQuestion) -> RanksAnswer:
    """Answer the coordinator's question `ranks`. It changes nothing, not even the ranks' lease."""
    uid = ordinary_uid(question.get("who", {}))
    is_single_container = question["alone"] and uid is None
    store = (
        JobStore(settings.state_dir)
        if is_single_container
        else user_tree_store(settings.state_dir, question["tree"], uid)
    )
    view = store.find(question["job"])
    view.require_visible()
    if view.state is not JobState.RUNNING:
        ended_well = view.state is JobState.ENDED and not (view.exit_code or view.signal)
        return {"state": "up" if ended_well else "lost", "evidence": [view.describe()]}
    try:
        members = trees.find(view.record.root_pid).living
    except trees.TreeGoneError as error:
        log_dropped(error)
        return {"state": "waiting", "evidence": ["it is ending"]}
    statuses = NcclRanks(member.pid for member in members).try_send("status")
    not_running = [status for status in statuses if status["state"] != "running"]
    evidence = describe_statuses(not_running)
    if any(status["state"] == "lost" for status in not_running):
        return {"state": "lost", "evidence": evidence}
    if len(statuses) < question["ranks"]:
        evidence.append(f"{len(statuses)} of its {question['ranks']} ranks are left")
    return {"state": "waiting" if evidence else "up", "evidence": evidence}
