"""An agent's answers to the questions of a same-step recovery."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, cast

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.node.same_step import transfer
from cw_snapshot.coordinator.node.same_step.files import RescueFolder, drop_rescues
from cw_snapshot.coordinator.node.same_step.hooks import HookedRank, ask_hook, find_ranks
from cw_snapshot.coordinator.protocol.messages import same_step as asked
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.coordinator.protocol.messages.topics import JobQuestion, NoAnswer
from cw_snapshot.coordinator.records.jobs.local import JobState, JobView
from cw_snapshot.coordinator.records.jobs.rollback_marks import replay_outcome
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.plan import RescueReport, needed_groups
from cw_snapshot.snapshot.kernel import tree as trees

_WRITING = timedelta(minutes=30)
_STOPPING = timedelta(minutes=1)
_UNDER_WAY = ("skipping", "proving")


def _view(settings: Settings, job: str, tree: int, uid: int | None = None) -> JobView:
    view = user_tree_store(settings.state_dir, tree, uid).find(job)
    view.require_visible()
    return view


def _ranks(view: JobView) -> tuple[list[HookedRank], str]:
    with suppress(trees.TreeGoneError):
        if view.state is JobState.RUNNING:
            return find_ranks(member.pid for member in trees.find(view.record.root_pid).living)
    return [], "it does not run"


def _refusal(lines: list[dict[str, Any]], view: JobView | None) -> str:
    if why := next((line["why"] for line in lines if line["phase"] == "refused"), ""):
        return str(why)[:500]
    failed = view and view.state is JobState.ENDED and (view.exit_code or view.signal)
    return (
        "the job has failed in the replay, while it skipped to the step of the death"
        if failed and any(one["phase"] in _UNDER_WAY for one in lines)
        else ""
    )


def _progress(settings: Settings, tree: int, view: JobView) -> list[dict[str, Any]]:
    folders = RescueFolder.all_of(settings.state_dir, view.record.id)
    return [line for one in folders for line in one.progress(f"{tree}-{view.record.incarnation}-*").values()]


def replay_refusal(settings: Settings, job: str, tree: int) -> str:
    """Return why the replay of one of this node's trees has failed, or ""."""
    view = _view(settings, job, tree)
    return _refusal(_progress(settings, tree, view), view)


def status(_node: str, settings: Settings, question: asked.HookQuestion) -> asked.HookAnswer:
    job, tree = question["job"], question["tree"]
    view = _view(settings, job, tree, ordinary_uid(question.get("who", {})))
    (ranks, obstacle), lines = _ranks(view), _progress(settings, tree, view)
    answer: asked.HookAnswer = {
        "runs": view.state is JobState.RUNNING,
        "ranks": [one.rank for one in ranks],
        "step": min((one.step for one in ranks), default=0),
        "taken_at": min((one.taken_at for one in ranks), default=0),
        "last_stop": max((one.last_stop for one in ranks), default=0),
        "obstacle": obstacle,
        "phases": [line["phase"] for line in lines],
        "first_skipped": max((line["first_skipped"] for line in lines), default=0),
        "refusal": _refusal(lines, view),
    }
    if ranks and all(one.mirrors is not None for one in ranks):
        answer["why_last_stop"] = max(ranks, key=lambda one: one.last_stop).why_last_stop
        answer["doubt"] = max(one.doubt for one in ranks)
        answer["journal_from"] = max(one.journal_from for one in ranks)
        if "fingerprints" in question and not obstacle:
            _add_fingerprints(answer, ranks, question["fingerprints"])
    return answer


def _add_fingerprints(
    answer: asked.HookAnswer, ranks: list[HookedRank], wanted: asked.FingerprintsWanted
) -> None:
    answer["groups"], answer["fingerprints"] = [], {}
    for one in ranks:
        try:
            told = ask_hook(one.pid, "fingerprints", step=wanted["step"], whole=wanted["whole"])
            group = str(told["group"])[:64]
            answer["groups"].append({"rank": one.rank, "mirrors": one.mirrors or 0, "group": group})
            if wanted["whole"]:
                names = [str(name)[:200] for name in told["names"]]
                answer["fingerprints"][group] = {"prints": list(map(int, told["prints"])), "names": names}
        except (CwError, KeyError, TypeError, ValueError):
            answer["obstacle"] = f"rank {one.rank} has no record of step {wanted['step']}"


def rescue(_node: str, settings: Settings, question: asked.RescueQuestion) -> asked.RescueAnswer:
    """Stop the weights of this node's ranks from changing, and keep their journals."""
    job = question["job"]
    answer = asked.RescueAnswer(reports=[], problems=[], kept=[])
    for earlier in RescueFolder.all_of(settings.state_dir, job):
        if kept := earlier.plan():
            refusal = _earlier_refusal(settings, job, earlier)
            answer["kept"].append({**kept, "files": earlier.names(), "refusal": refusal})
            if not refusal:  # the recovery is about to end that replay, which would then look like a failure
                earlier.forget_progress()
    folder = RescueFolder(settings.state_dir, job, question["number"])

    def one(rank: HookedRank) -> None:
        try:
            with (
                folder.writing(f"journal-{rank.rank}") as own,
                folder.writing(f"mirror-of-{rank.rank}") as copy,
            ):
                report = ask_hook(rank.pid, "rescue", [own, copy], _STOPPING)
            # The job wrote this. Unchecked, a wrong report would cost the answer of the whole node.
            check(report, RescueReport, "Its report")
            mirrored = int(report["mirrored"]["rank"])
            (folder.path / f"mirror-of-{rank.rank}").rename(folder.path / f"mirror-{mirrored}")
            answer["reports"].append(cast(RescueReport, report))
        except (CwError, OSError, KeyError, TypeError, ValueError) as error:
            answer["problems"].append(f"rank {rank.rank} could not be rescued: {error}")

    for tree in question["trees"]:
        ranks, obstacle = _ranks(_view(settings, job, tree))
        answer["problems"] += [] if ranks else [obstacle]
        with ThreadPoolExecutor(len(ranks) or 1) as threads:
            list(threads.map(one, ranks))
    return answer


def _earlier_refusal(settings: Settings, job: str, folder: RescueFolder) -> str:
    """Return why the replay of an earlier rescue has failed, or ""."""
    for path, line in folder.progress("*").items():
        view = None
        with suppress(CwError):
            view = _view(settings, job, int(path.name.split("-")[1]))
        if why := _refusal([line], view):
            return why
    return ""


def save(_node: str, settings: Settings, question: asked.SaveQuestion) -> asked.FilesAnswer:
    """Have one donor of each group on this node write its tensors."""
    kept = question["kept"]
    plan, folder = kept["plan"], RescueFolder(settings.state_dir, question["job"], kept["number"])
    ranks = [one for tree in question["trees"] for one in _ranks(_view(settings, question["job"], tree))[0]]
    usable = set(plan["donors"])
    donors = {plan["groups"][one.rank]: one for one in ranks if one.rank in usable}

    # Before any writes: the donors of a node write at once, and each would find room for itself alone.
    sizes = (ask_hook(one.pid, "size").get("bytes", 0) for one in donors.values() if one.mirrors is not None)
    folder.require_room(sum(size for size in sizes if isinstance(size, int)))

    def one(group: int) -> None:
        with folder.writing(f"tensors-{group}") as file:
            ask_hook(donors[group].pid, "tensors", [file], _WRITING, step=plan["target"])

    with ThreadPoolExecutor(len(donors) or 1) as threads:
        list(threads.map(one, donors))
    folder.keep_plan(kept)
    return {"files": folder.names()}


def offer(_node: str, settings: Settings, question: asked.OfferQuestion) -> asked.OfferAnswer:
    folder = RescueFolder(settings.state_dir, question["job"], question["number"])
    return {"port": transfer.offer(folder, bytes.fromhex(question["key"]))}


def fetch(_node: str, settings: Settings, question: asked.FetchQuestion) -> NoAnswer:
    folder = RescueFolder(settings.state_dir, question["job"], question["number"])
    folder.keep_plan(question["kept"])
    transfer.fetch(folder, bytes.fromhex(question["key"]), question["sources"])
    return {}


def replay(_node: str, settings: Settings, question: asked.ReplayQuestion) -> NoAnswer:
    """Give a restored tree's ranks the plan and their files."""
    tree, number, plan = question["tree"], question["kept"]["number"], question["kept"]["plan"]
    view = _view(settings, question["job"], tree)
    folder = RescueFolder(settings.state_dir, question["job"], number)
    for one in _ranks(view)[0]:
        journal = f"journal-{one.rank}" if f"journal-{one.rank}" in folder.names() else f"mirror-{one.rank}"
        groups, progress = (
            needed_groups(plan, one.rank),
            f"progress-{tree}-{view.record.incarnation}-{one.rank}",
        )
        names = [(journal, "rb"), (progress, "w+b"), *((f"tensors-{group}", "rb") for group in groups)]
        with ExitStack() as opened:
            files: list[Any] = [opened.enter_context((folder.path / name).open(mode)) for name, mode in names]
            sources, steps = (
                plan["sources"].get(str(plan["groups"][one.rank]), []),
                [plan["start"], plan["target"]],
            )
            ask_hook(one.pid, "replay", files, number=number, steps=steps, sources=sources, groups=groups)
    return {}


def outcome(_node: str, settings: Settings, question: JobQuestion) -> asked.ReplayOutcomeAnswer:
    return {"report": replay_outcome(settings.state_dir, question["job"])}


def drop(_node: str, settings: Settings, question: JobQuestion) -> NoAnswer:
    drop_rescues(settings.state_dir, question["job"])
    return {}


HANDLERS = {
    asked.STATUS: status,
    asked.RESCUE: rescue,
    asked.SAVE: save,
    asked.OFFER: offer,
    asked.FETCH: fetch,
    asked.REPLAY: replay,
    asked.OUTCOME: outcome,
    asked.DROP: drop,
}
"""For a running agent of 56b7c01c, which loads this file after an upgrade. Today's uses node/topics.py."""
