"""Says whether the versions of a tree's ranks are on another node, for `ps`.

A *version* is a rank's state after one step. The mirror's process copies it to that other node, the *holder*
(docs/internals/mirror.md). The job can forge what its ranks report, so that process must confirm each copy.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.node.mirror import folders
from cw_snapshot.coordinator.node.mirror.live_files import HOLDER, LINKS, LOG, LinkStates, process_runs
from cw_snapshot.coordinator.node.mirror.ranks import RankMirrorStatus, ask_status
from cw_snapshot.coordinator.node.mirror.slots import used_bytes
from cw_snapshot.coordinator.protocol.messages.mirror import MirrorStateQuestion, TreeMirrorJson
from cw_snapshot.coordinator.records.directory import read_json
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.snapshot.kernel import tree as trees

_NOT_SET_UP = "its mirror is not set up on this node; `cw-snapshot take` sets it up"


def answer(_node: str, settings: Settings, question: MirrorStateQuestion) -> TreeMirrorJson:
    job = question["job"]
    store = user_tree_store(settings.state_dir, question["tree"], ordinary_uid(question.get("who", {})))
    statuses = (ask_status(member.pid) for member in trees.find(store.running(job).root_pid).living)
    return tree_mirror(settings.state_dir, job, {status.rank: status for status in statuses if status})


def tree_mirror(state_dir: Path, job: str, ranks: Mapping[int, RankMirrorStatus]) -> TreeMirrorJson:
    """Return the state of a tree's mirror, given what its ranks say."""
    live = folders.live_folder(state_dir, job)
    holder = read_json(live / HOLDER) if live else None
    problem = _NOT_SET_UP
    with suppress(FileNotFoundError):  # a recovery has just renamed the folder
        problem = _problem(live, ranks) if live and holder else _NOT_SET_UP
    return {
        "problem": problem,
        "holder": holder["node"] if holder else "",
        "slot_bytes": sum(status.slot_bytes for status in ranks.values()),
        "used_bytes": used_bytes(live.parent) if live else 0,
        "every": max((status.every for status in ranks.values()), default=0),
        "most_again": max((status.most_again for status in ranks.values()), default=0),
        "stall_s": max((status.stall_s for status in ranks.values()), default=0.0),
    }


def _problem(live: Path, ranks: Mapping[int, RankMirrorStatus]) -> str:
    """Return the first reason why some rank is not protected, or "". `live` is the mirror's folder."""
    if not process_runs(live):
        return f"the mirror's process has ended, and is not back yet; see {live / LOG}"
    links: LinkStates = read_json(live / LINKS) or LinkStates(held=[], problems={})
    if not ranks:
        return "no rank has made a step yet, or none answers"
    for rank in ranks:
        link_problem = links["problems"].get(str(rank))
        if link_problem:
            return link_problem
    for rank, status in ranks.items():
        if status.problem:
            return f"rank {rank}: {status.problem}"
    for rank in ranks:
        if rank not in links["held"]:
            return f"rank {rank}: its holder has no version yet"
    return ""
