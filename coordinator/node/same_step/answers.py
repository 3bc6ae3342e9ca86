"""An agent's answers to the questions of a same-step recovery (docs/internals/same-step.md).

protocol/messages/same_step.py has the order of the questions. `journals.py` and `tensors.py` save what the
survivors have.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.node.mirror.checksums import require_undamaged
from cw_snapshot.coordinator.node.mirror.folders import take_away
from cw_snapshot.coordinator.node.same_step import transfer
from cw_snapshot.coordinator.node.same_step.files import RescueFolder, drop_rescues, rescue_costs
from cw_snapshot.coordinator.node.same_step.hooks import HookedRank, ask_hook, find_ranks
from cw_snapshot.coordinator.node.same_step.journals import save_journals
from cw_snapshot.coordinator.node.same_step.plan_excerpts import parts_of
from cw_snapshot.coordinator.node.same_step.tensors import link_versions, write_tensors
from cw_snapshot.coordinator.protocol.messages import same_step as messages
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, NoAnswer
from cw_snapshot.coordinator.records.jobs.local import JobState, JobView
from cw_snapshot.coordinator.records.jobs.rollback_marks import replay_outcome
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import tree as trees

if TYPE_CHECKING:
    from cw_snapshot.same_step.answers import ReplayProgressLine

_UNDER_WAY = ("skipping", "proving")
_UNSUPPORTED_HOOK = "its hook is of release 0.2.0 (56b7c01c) or older: start the job anew to give it today's"


def _view(settings: Settings, job: str, tree: int, uid: int | None = None) -> JobView:
    view = user_tree_store(settings.state_dir, tree, uid).find(job)
    view.require_visible()
    return view


def _ranks(view: JobView) -> tuple[list[HookedRank], str]:
    """Return a tree's ranks, and what stands in the way of a same-step recovery, or ""."""
    with suppress(trees.TreeGoneError):
        if view.state is JobState.RUNNING:
            ranks, obstacle = find_ranks(member.pid for member in trees.find(view.record.root_pid).living)
            # Such a hook would import today's rescue and replay, which don't fit its other modules.
            if any(rank.mirrors is None for rank in ranks):
                return [], _UNSUPPORTED_HOOK
            return ranks, obstacle
    return [], "it does not run"


def _refusal(lines: list[ReplayProgressLine], view: JobView | None) -> str:
    """Return why a replay has failed, or "", from the last progress line of each rank."""
    why = next((line["why"] for line in lines if line["phase"] == "refused"), "")
    if why:
        return str(why)[:500]
    if not view or view.state is not JobState.ENDED:
        return ""
    has_failed = view.exit_code or view.signal
    if has_failed and any(line["phase"] in _UNDER_WAY for line in lines):
        return "the job has failed in the replay, while it skipped to the step of the death"
    return ""


def _progress(settings: Settings, tree: int, view: JobView) -> list[ReplayProgressLine]:
    lines: list[ReplayProgressLine] = []
    for folder in RescueFolder.all_of(settings.state_dir, view.record.id):
        lines.extend(folder.progress(f"{tree}-{view.record.incarnation}-*").values())
    return lines


def replay_refusal(settings: Settings, job: str, tree: int) -> str:
    """Return why the replay of one of this node's trees has failed, or ""."""
    view = _view(settings, job, tree)
    return _refusal(_progress(settings, tree, view), view)


def status(_node: str, settings: Settings, question: messages.HookQuestion) -> messages.HookAnswer:
    job = question["job"]
    tree = question["tree"]
    view = _view(settings, job, tree, ordinary_uid(question.get("who", {})))
    ranks, obstacle = _ranks(view)
    lines = _progress(settings, tree, view)
    answer: messages.HookAnswer = {
        "runs": view.state is JobState.RUNNING,
        "ranks": [rank.rank for rank in ranks],
        "step": min((rank.step for rank in ranks), default=0),
        "taken_at": min((rank.taken_at for rank in ranks), default=0),
        "last_stop": max((rank.last_stop for rank in ranks), default=0),
        "obstacle": obstacle,
        "phases": [line["phase"] for line in lines],
        "first_skipped": max((line["first_skipped"] for line in lines), default=0),
        "refusal": _refusal(lines, view),
        "why_last_stop": max(ranks, key=lambda rank: rank.last_stop).why_last_stop if ranks else "",
        "doubt": max((rank.doubt for rank in ranks), default=""),
        "journal_from": max((rank.journal_from for rank in ranks), default=0),
    }
    if "fingerprints" in question and not obstacle:
        _add_fingerprints(answer, ranks, question["fingerprints"])
    _add_tolerance(answer, ranks, lines)
    return answer


def _add_tolerance(
    answer: messages.HookAnswer, ranks: list[HookedRank], lines: list[ReplayProgressLine]
) -> None:
    """Add whether a replay may differ slightly from the first run, if the hooks or progress lines say."""
    tolerances = [rank.tolerant for rank in ranks]
    if any(line.get("tolerant") for line in lines):  # progress lines can be read even after the job's end
        answer["tolerant"] = True
    elif tolerances and None not in tolerances:
        answer["tolerant"] = any(tolerances)


def _add_fingerprints(
    answer: messages.HookAnswer, ranks: list[HookedRank], wanted: messages.FingerprintsWanted
) -> None:
    """Add the ranks' fingerprints: checksums of their tensors at one step, which are equal among replicas."""
    answer["groups"] = []
    answer["fingerprints"] = {}
    for rank in ranks:
        try:
            reply = ask_hook(rank.pid, "fingerprints", step=wanted["step"], whole=wanted["whole"])
            group = str(reply["group"])[:64]
            answer["groups"].append({"rank": rank.rank, "mirrors": rank.mirrors or 0, "group": group})
            if wanted["whole"]:
                names = [str(name)[:200] for name in reply["names"]]
                answer["fingerprints"][group] = {"prints": list(map(int, reply["prints"])), "names": names}
        except (CwError, KeyError, TypeError, ValueError):
            answer["obstacle"] = f"rank {rank.rank} has no record of step {wanted['step']}"


def rescue(_node: str, settings: Settings, question: messages.RescueQuestion) -> messages.RescueAnswer:
    """Stop the weights of this node's ranks from changing, and save their journals.

    The answer also lists the node's versions, and earlier rescues, which may still be of use.
    """
    job = question["job"]
    answer = messages.RescueAnswer(reports=[], problems=[], kept=[], excerpts=[], versions=[])
    _reopen_earlier_rescues(settings, job, answer)
    folder = RescueFolder(settings.state_dir, job, question["number"])
    for tree in question["trees"]:
        ranks, obstacle = _ranks(_view(settings, job, tree))
        if not ranks:
            answer["problems"].append(obstacle)
        save_journals(ranks, folder, answer, digests=question["digests"])
    slots = take_away(settings.state_dir, job, question["number"])
    answer["versions"] = [slot.stamp for slot in slots]
    return answer


def _reopen_earlier_rescues(settings: Settings, job: str, answer: messages.RescueAnswer) -> None:
    """Add the job's earlier rescues to `answer`, and reset the progress of those that have not failed."""
    for earlier_rescue in RescueFolder.all_of(settings.state_dir, job):
        stored_plan = earlier_rescue.plan()
        if not stored_plan:
            continue
        refusal = _earlier_refusal(settings, job, earlier_rescue)
        is_excerpt = "parts" in stored_plan  # this node has the plan for only some ranks
        plans = answer["excerpts"] if is_excerpt else answer["kept"]
        plans.append({**stored_plan, "files": earlier_rescue.names(), "refusal": refusal})
        if not refusal:
            # This rescue's replay may still run, and the new recovery is about to end the job. The
            # unfinished progress lines would then be read as a failure of the replay.
            earlier_rescue.forget_progress()


def _earlier_refusal(settings: Settings, job: str, folder: RescueFolder) -> str:
    """Return why the replay of an earlier rescue has failed, or ""."""
    for path, line in folder.progress("*").items():
        view = None
        with suppress(CwError):
            tree = int(path.name.split("-")[1])  # progress-TREE-INCARNATION-RANK
            view = _view(settings, job, tree)
        why = _refusal([line], view)
        if why:
            return why
    return ""


def save(_node: str, settings: Settings, question: messages.SaveQuestion) -> messages.FilesAnswer:
    """Put the state after the plan's target into the rescue, as far as this node has it."""
    stored_plan = question["kept"]
    folder = RescueFolder(settings.state_dir, question["job"], stored_plan["number"])
    damaged = []
    if _installs_versions(stored_plan):
        damaged = link_versions(settings, question, folder)
    else:
        ranks: list[HookedRank] = []
        for tree in question["trees"]:
            tree_ranks, _ = _ranks(_view(settings, question["job"], tree))
            ranks += tree_ranks
        write_tensors(ranks, stored_plan, folder)
    folder.keep_plan(stored_plan)
    return {"files": folder.names(), "damaged": damaged}


def _installs_versions(stored_plan: messages.StoredReplayPlan) -> bool:
    """Return whether the tensors come from the versions of `--mirror`, and not from donors."""
    return bool(stored_plan["plan"].get("mirrored"))


def offer(_node: str, settings: Settings, question: messages.OfferQuestion) -> messages.OfferAnswer:
    folder = RescueFolder(settings.state_dir, question["job"], question["number"])
    return {"port": transfer.offer(folder, bytes.fromhex(question["key"]))}


def fetch(_node: str, settings: Settings, question: messages.FetchQuestion) -> NoAnswer:
    folder = RescueFolder(settings.state_dir, question["job"], question["number"])
    folder.keep_plan(question["kept"])
    sources = {name: [(host, port) for host, port in donors] for name, donors in question["sources"].items()}
    transfer.RescueFetch(folder, bytes.fromhex(question["key"])).fetch(sources, question["kept"])
    return {}


def replay(_node: str, settings: Settings, question: messages.ReplayQuestion) -> NoAnswer:
    """Give a restored tree's ranks the plan and their files."""
    tree = question["tree"]
    stored_plan = question["kept"]
    view = _view(settings, question["job"], tree)
    folder = RescueFolder(settings.state_dir, question["job"], stored_plan["number"])
    ranks, _ = _ranks(view)
    present_names = folder.names()
    parts = parts_of(stored_plan, [rank.rank for rank in ranks])
    if _installs_versions(stored_plan):
        # The rescue has checked them, but a fetch and a whole restore lie between.
        versions = sorted({f"tensors-{rank.rank}" for rank in ranks}.intersection(present_names))
        require_undamaged([folder.path / name for name in versions])
    for rank in ranks:
        part = parts[rank.rank]
        # `sources` names the group that supplies each parameter. It is empty if the rank's own supplies all.
        groups = sorted(set(part["sources"])) or [part["group"]]
        journal_name = f"journal-{rank.rank}"
        if journal_name not in present_names:  # use the copy that another rank has kept
            journal_name = f"mirror-{rank.rank}"
        names_and_modes = [
            (journal_name, "rb"),
            (f"progress-{tree}-{view.record.incarnation}-{rank.rank}", "w+b"),
            *((f"tensors-{group}", "rb") for group in groups),
        ]
        missing = [name for name, mode in names_and_modes if mode == "rb" and name not in present_names]
        if missing:
            raise FileNotFoundError(f"the rescue has lost its file {missing[0]}")
        steps = [stored_plan["plan"]["start"], stored_plan["plan"]["target"]]
        with ExitStack() as opened:
            files: list[Any] = [
                opened.enter_context((folder.path / name).open(mode)) for name, mode in names_and_modes
            ]
            ask_hook(
                rank.pid,
                "replay",
                files,
                number=stored_plan["number"],
                sources=part["sources"],
                groups=groups,
                steps=steps,
            )
    return {}


def outcome(_node: str, settings: Settings, question: JobQuestion) -> messages.ReplayOutcomeAnswer:
    return {"report": replay_outcome(settings.state_dir, question["job"])}


def drop(_node: str, settings: Settings, question: JobQuestion) -> messages.RescueCosts:
    costs = rescue_costs(settings.state_dir, question["job"])
    drop_rescues(settings.state_dir, question["job"])
    return costs
