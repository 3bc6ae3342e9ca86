"""Records this node's tasks of a Slurm step as the trees of a job, or under new numbers in their gang."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import FIRST_TASK_LABEL
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.protocol.messages.slurm import AdoptTasksQuestion, WrappedTask
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import job_lock, make_private_dir
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, new_record, tree_store
from cw_snapshot.coordinator.records.jobs.standbys import container_log, process_key
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.slurm.node import gang_places
from cw_snapshot.coordinator.slurm.node.handlers import trees_of_task
from cw_snapshot.coordinator.slurm.node.tasks import root_of
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.process.launch import LaunchedTree


def adopt(_node: str, settings: Settings, question: AdoptTasksQuestion) -> NoAnswer:
    """Record running tasks as the trees of a job.

    They come by rank, and a gang's trees only ever move to lower numbers. So each new number is free.

    :raises ProcessGoneError: a task has ended.
    """
    with audit.action(settings, "run", job=question["job"], owner=question["owner"], who={"via": "policy"}):
        places = {}
        for task in question["tasks"]:
            daemon, places[daemon], own_rank = gang_places.place_of(question["step"], task)
            labels = question["labels"] | ({FIRST_TASK_LABEL: "yes"} if task["rank"] > own_rank == 0 else {})
            old_tree = gang_places.read(settings, daemon).first_rank + own_rank
            _record(task, old_tree, {**question, "labels": labels}, settings)
            local_tasks.leave_mark(task["pid"], local_tasks.ADOPTED)
            if "container" in task:  # after the inner one, for `later_container`
                local_tasks.leave_mark(task["container"]["outer"], local_tasks.ADOPTED)
        for daemon, place in places.items():
            gang_places.write(settings, daemon, place)
    return {}


def _record(task: WrappedTask, old_tree: int, question: AdoptTasksQuestion, settings: Settings) -> None:
    job = question["job"]
    known = {
        (tree, view.record.id): view.record
        for tree in (old_tree, task["rank"])
        for view in trees_of_task(settings, tree, task["pid"], task["starttime"])
    }
    own = next((record for record in known.values() if record.id == job), None)
    store = tree_store(settings.state_dir, task["rank"])
    with job_lock(store.lock_path(job), job):
        record = own or _first_record(task, question, store)
        if question["incarnation"]:
            record = replace(record, incarnation=question["incarnation"], labels=question["labels"])
        store.save(record)
    for tree, other_job in known.keys() - {(task["rank"], job)}:
        tree_store(settings.state_dir, tree).forget(other_job)
    if own is None:
        start_watcher(store, record, settings, {}, gpu=task["gpu"])


def _first_record(task: WrappedTask, question: AdoptTasksQuestion, store: JobStore) -> JobRecord:
    job = question["job"]
    root = procfs.ns_pid(root_of(task))  # Apptainer or a resumed script may have a pid namespace
    store.refuse_if_running(job)
    store.index.before_start(job)
    # Earlier incarnations keep their files, since a tree that has moved to another number may map those.
    folder = make_private_dir(store.folder(job) / str(store.free_incarnation(job, 0)))
    return new_record(
        job,
        0,
        LaunchedTree(task["pid"], task["starttime"], root),
        root=root,
        command=(task.get("container") or task)["command"],
        folder=(task.get("container") or task)["folder"],
        log=container_log(folder),
        status=folder / "status.json",
        labels=question["labels"],
        owner=question["owner"],
        standby=process_key(task["pid"], task["starttime"]),
    )
