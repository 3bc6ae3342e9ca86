"""Why a job is not protected, and what helps. A code means the same under both schedulers. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from cw_snapshot.coordinator.protocol.lifecycle.protection import fault_among
from cw_snapshot.coordinator.records.gpu_drivers import LIFTING
from cw_snapshot.coordinator.records.protection_switch import SWITCHED_OFF
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, CANNOT_RESTORE, UnprotectedReason
from cw_snapshot.coordinator.schedulers.kubernetes.pods import OUT_OF_SERVICE
from cw_snapshot.coordinator.schedulers.kubernetes.unchanged.runs import MOST_PODS

ReasonTexts = Mapping[str, tuple[str, str]]
"""The reason and the fix, by code."""
STEPS_TALK = "steps-talk"
BETWEEN_STEPS = "between-steps"
MPI = "mpi"
OBSERVED = "observed"
OVER_BUDGET = "over-budget"
MOST_TASKS = 4096
MOST_STEPS = 1000
MOST_STEPS_AT_ONCE = 64
SHORT_GRACE_FIX = "raise Slurm's GraceTime, or the chart's `saveSeconds`"
_GUIDE = "docs/guides/slurm-cluster.md"
_CONTAINERS_REFERENCE = "docs/reference/slurm-containers.md"
_COMMON_TEXTS = {
    OBSERVED: ("it would be protected, but its policy only observes", "write `unchanged_jobs: protect`"),
    SWITCHED_OFF: ("protection is turned off", "run `cw-snapshot cluster protection on`"),
    OVER_BUDGET: (
        "the repository is near its budget, so its owner's takes are refused",
        "raise `storage_budget` in the policy file, or delete or unpin snapshots",
    ),
    "too-young": ("it has no snapshot yet", "wait for its first take"),
    "takes-fail": ("its takes fail", "`cw-snapshot take --plan` with its id gives the fix"),
    "gpu-takes-stopped": (
        "its takes are stopped, because takes with its GPU driver have ended jobs",
        LIFTING,
    ),
    "overdue": (
        "its next snapshot is overdue",
        "read the runner's log; if takes start late, raise the policy file's `bandwidth` or `parallel`",
    ),
    "not-restorable": (
        "a restore would refuse its newest snapshot",
        "remove that cause; its next take checks again",
    ),
    CANNOT_RESTORE: (
        "one of its nodes has failed to restore a test process",
        "run `cw-snapshot doctor` there; the agent tries again each minute",
    ),
    CANNOT_READ: (
        "one of its nodes can't open the repository",
        "give its agent the repository's key, credentials and mount; it tries again each minute",
    ),
}
SLURM_TEXTS = _COMMON_TEXTS | {
    "not-selected": ("no policy selects it", f"add a policy with `unchanged_jobs: protect`; see {_GUIDE}"),
    "no-runner": (
        "no policy runner leads, or its store is away",
        "start cw-snapshot-policy; run `cw-snapshot doctor`",
    ),
    "no-agent": (
        "a node has no working agent",
        "start cw-snapshot-agent there, under Slurm's name of the node",
    ),
    "no-plugin": (
        "it has started before its node had the plugin and a policy that protects it",
        "the job's next start is protected; if it is not, check plugstack.conf on that node",
    ),
    "not-wrapped": (
        "the plugin could not start cw-task for it",
        "let all users execute cw-task; give srun a program that it finds, without --multi-prog",
    ),
    "slurm-conf": (
        "Slurm signals every process of a task",
        "set ProctrackType=proctrack/cgroup, without SignalChildrenProcesses",
    ),
    "opted-out": ("its owner has given --snapshot=off", "submit it without that option"),
    "own-signal": ("it has its own --signal", "add --snapshot=on, if it should not save itself"),
    "own-wrapper": (
        "it runs cw-snapshot or cw-standby itself, and this runner does not take it",
        "leave that to the plugin, give it --nodes, or start a policy runner on its node",
    ),
    "no-requeue": ("Slurm may not requeue it", "submit it with --requeue"),
    "short-notice": (
        "Slurm would cancel it at a preemption, before it is saved",
        "raise GraceTime, or set PreemptMode=REQUEUE, on its partition or QOS",
    ),
    STEPS_TALK: (
        "its steps are connected to each other, and can't be saved at one instant",
        "start the programs that talk to each other from one srun",
    ),
    "interactive": ("nothing would start it again", "submit it with sbatch"),
    "heterogeneous": ("it is heterogeneous", "submit it as one component, without `:` or hetjob"),
    "terminal": ("it has a terminal", "leave out --pty"),
    MPI: (
        "its tasks are connected to Slurm's MPI server",
        "if it uses no MPI, give srun --mpi=none; if it does, let it write checkpoints of its own",
    ),
    "container": (
        "it runs in a container of a kind, or starts one in a way, that can't be resumed",
        f"use pyxis, or start one Apptainer container at a time; see {_CONTAINERS_REFERENCE}",
    ),
    "container-root": (
        "its container shows its user as root",
        "give srun --no-container-remap-root, or leave out Apptainer's --fakeroot",
    ),
    "container-fuse": (
        "its container's root is a FUSE mount, which only that container can read",
        "leave out --writable-tmpfs and --overlay, or use --writable-tmpfs with a folder from "
        "`apptainer build --sandbox`",
    ),
    "container-writable": (
        "it may use Apptainer's --writable on a folder that lacks our mount points",
        "make the folder with `apptainer build --sandbox` before the task starts, and give its full path "
        "in the same command, without a variable",
    ),
    "container-mounts": (
        "its container lacks cw-task or the agent's socket",
        f"run `start-cluster` again, which gives enroot the mounts; see {_CONTAINERS_REFERENCE}",
    ),
    "input": ("srun passes it input, which would begin again", "let the program open the file itself"),
    "output": ("its script would empty the file with its results", "write `>>`, or name the file *.log"),
    "piped-output": (
        "a program reads its output, and would get only the rest",
        "append the output to a file, and read that",
    ),
    BETWEEN_STEPS: ("its script is before or between its steps", "start long work with srun"),
    "tasks-ended": ("some tasks of its step have ended", "let all tasks run to the step's end"),
    "too-many": (
        f"it is past a limit: {MOST_TASKS} tasks a step, {MOST_STEPS} steps, or {MOST_STEPS_AT_ONCE} at once",
        "start one task for each node, or use an array",
    ),
}
KUBERNETES_TEXTS = _COMMON_TEXTS | {
    OBSERVED: (
        "it would be protected, but is only observed",
        "label its namespace with cw-snapshot/protect=true, and let its policy say `unchanged_jobs: protect`",
    ),
    "not-selected": (
        "no policy selects it",
        "add one to the chart's `policy`; the job's next run is protected",
    ),
    "gpu-off": (
        "it has GPUs, and its policy lacks `gpu: true`",
        "set the chart's `gpu`, and `gpu: true` in a policy of your own",
    ),
    "no-runner": (
        "no policy runner takes it",
        "read the log of the container `policy` beside rank 0's agent",
    ),
    "no-agent": (
        "a node has no working agent",
        "check the agent's pod there, and the chart's `nodeSelector`",
    ),
    "not-wrapped": (
        "a pod was made before its namespace had the label, or while the webhook was away",
        "its next pods are wrapped; if not, check the Deployment `webhook`",
    ),
    "not-adopted": (
        "the agents have not recorded all its pods as one start",
        "if only some pods have restarted, restart the others; else read the agents' logs",
    ),
    "opted-out": (
        "its pods have the label cw-snapshot/protect=false",
        "remove that label from their template",
    ),
    "own-wrapper": (
        "it runs cw-snapshot or cw-standby itself, and no runner takes it",
        "leave that to the namespace's label, or add a policy that selects it",
    ),
    "no-owner": ("nothing would make its pod again", "run it as a Job"),
    "no-retries": (
        "its owner would fail at an eviction, and not replace the pod",
        "allow retries with `backoffLimit`, or a PyTorchJob's `restartPolicy`; or have the chart's "
        "`ignoreDisruptions` set before you submit a Job with `restartPolicy: Never`",
    ),
    "other-owner": (
        "pods of this kind of owner can't be resumed",
        "use a Job, JobSet, PyTorchJob, TrainJob or LeaderWorkerSet",
    ),
    "no-ranks": (
        "its pods have no fixed ranks",
        "set `completionMode: Indexed`, with `parallelism` equal to `completions`",
    ),
    "elastic": ("its number of pods has changed", "restart all its pods, and keep their number"),
    "several-containers": ("several containers of a pod have GPUs", "start their work from one container"),
    "other-gpus": ("its GPUs are AMD's, which can't be taken", "let it write checkpoints of its own"),
    "terminal": ("it has a terminal or an input", "leave out `tty` and `stdin`"),
    "probes": ("its probes would fail during a take or a restore", "remove the training container's probes"),
    "sandbox": ("its pods have a setting with which they can't be saved", "leave that setting out"),
    "shared-empty-dir": (
        "it and a sidecar can write the same emptyDir",
        "mount that with `readOnly: true` in one of them",
    ),
    "init-system": ("its command must be pid 1", "give the training itself as the container's `command`"),
    "tasks-ended": (
        "some of its pods have ended",
        "if its pods are independent, give its Job `backoffLimitPerIndex`",
    ),
    "too-many": (f"it has more than {MOST_PODS} pods", "start one pod for each node"),
    "resuming": (
        "it is being saved or resumed",
        "if that lasts, see whether all its pods have a node, and read their logs",
    ),
    "needs-proof": (
        "it waits, because it may still run on a silent node",
        f"bring the node back; or power it off, and taint it with {OUT_OF_SERVICE}=nodeshutdown:NoExecute",
    ),
}


def node_fault_warnings(node_faults: Mapping[str, UnprotectedReason], nodes: Collection[str]) -> list[str]:
    """Return a warning for each kind of failed self-check among `nodes`, also while they have no job."""
    warnings = []
    for code in (CANNOT_RESTORE, CANNOT_READ):
        fault = fault_among(
            {node: fault for node, fault in node_faults.items() if fault.code == code and node in nodes}
        )
        if fault:
            _, fix = _COMMON_TEXTS[code]
            warnings.append(f"jobs are not protected on {fault.evidence.rstrip('.')}. Fix: {fix}")
    return warnings


def pod_event_text(reason: UnprotectedReason) -> str:
    text, fix = KUBERNETES_TEXTS.get(reason.code, (reason.code, ""))
    evidence = f" ({reason.evidence})" if reason.evidence else ""
    return f"This job is not protected: {text}{evidence}. Fix: {fix}"
