"""Why a job is not protected, and what helps. A code means the same under both schedulers. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum

from cw_snapshot.coordinator.protocol.lifecycle import opt_out
from cw_snapshot.coordinator.protocol.lifecycle.protection import fault_among
from cw_snapshot.coordinator.records.gpu_drivers import LIFTING
from cw_snapshot.coordinator.records.kubernetes.run_record import MOST_PODS
from cw_snapshot.coordinator.records.protection_switch import SWITCHED_OFF
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, CANNOT_RESTORE, UnprotectedReason
from cw_snapshot.coordinator.schedulers.kubernetes.pods import OUT_OF_SERVICE
from cw_snapshot.snapshot.files.changes import harmless

ReasonTexts = Mapping[str, tuple[str, str]]
"""The reason and the fix, by code."""
STEPS_TALK = "steps-talk"
BETWEEN_STEPS = "between-steps"
CHANGING_COMMAND = "changing-command"
MPI = "mpi"
OBSERVED = "observed"
OVER_BUDGET = "over-budget"
VERSION_DIFFERS = "version-differs"
OF_OUTPUT = ("output", "piped-output")
"""The reasons that only the batch script's node may see, and that then hold for each of its steps."""
OF_SIDE_STEPS = ("no-plugin", "terminal", "opted-out", "input")
"""The reasons of a Slurm step that does not count for its job's verdict."""
MOST_TASKS = 4096
MOST_STEPS = 1000
MOST_STEPS_AT_ONCE = 64
SHORT_GRACE_FIX = "raise Slurm's GraceTime (with a private /tmp, also KillWait), or the chart's `saveSeconds`"
_GUIDE = "docs/guides/slurm-cluster.md"
_CONTAINERS_REFERENCE = "docs/reference/slurm-containers.md"
_COMMON_TEXTS = {
    OBSERVED: (
        "it would be protected, but its policy is in observing mode",
        "set `unchanged_jobs: protect` in the policy",
    ),
    SWITCHED_OFF: ("protection is turned off", "run `cw-snapshot cluster protection on`"),
    OVER_BUDGET: (
        "the repository is near its budget, so snapshots of this owner's jobs are refused",
        "raise `storage_budget` in the policy file, or delete or unpin snapshots",
    ),
    VERSION_DIFFERS: (
        "one of its nodes has another version of cw-snapshot",
        "finish the upgrade, with `start-cluster` or `helm upgrade`; see docs/guides/upgrading.md",
    ),
    "too-young": ("it has no snapshot yet", "wait for its first snapshot"),
    "takes-fail": ("its snapshots fail", "run `cw-snapshot take JOB --plan` to see the cause"),
    "gpu-takes-stopped": (
        "its snapshots are suspended, because snapshots with this GPU driver have killed jobs",
        LIFTING,
    ),
    "overdue": (
        "its next snapshot is overdue",
        "read the policy runner's log; if snapshots start late, raise `bandwidth` or `parallel` in "
        "the policy file",
    ),
    "not-restorable": (
        "a restore would refuse its newest snapshot",
        "remove that cause; the next snapshot is checked again",
    ),
    "changing-files": (
        "only a save at a notice can resume it. After a node's failure it would start from the top, because "
        "of a file that keeps changing",
        harmless.ADVICE,
    ),
    CANNOT_RESTORE: (
        "one of its nodes has failed to restore a test process",
        "run `cw-snapshot doctor` on that node; the agent retries every minute",
    ),
    CANNOT_READ: (
        "one of its nodes can't open the repository",
        "give that node the repository's key, credentials and mount; the agent retries every minute",
    ),
}
SLURM_TEXTS = _COMMON_TEXTS | {
    "not-selected": ("no policy selects it", f"add a policy with `unchanged_jobs: protect`; see {_GUIDE}"),
    "no-runner": (
        "no policy runner is the leader, or the cluster store is unavailable",
        "start cw-snapshot-policy; run `cw-snapshot doctor`",
    ),
    "no-agent": (
        "a node has no working agent",
        "start cw-snapshot-agent on that node, with the node name that Slurm uses",
    ),
    "no-plugin": (
        "it started before its node had the plugin and a policy that protects it",
        "the job will be protected when it next starts; if it is not, check plugstack.conf on that node",
    ),
    "old-plugin": (
        "it was submitted or started with a plugin that an earlier version has built",
        "build the plugin again with `cw-snapshot cluster plugin`, and submit the job again",
    ),
    "not-wrapped": (
        "the plugin could not start cw-task for it",
        "make cw-task executable for all users; give srun a program that exists, without --multi-prog",
    ),
    "slurm-conf": (
        "Slurm signals every process of a task",
        "set ProctrackType=proctrack/cgroup, without SignalChildrenProcesses",
    ),
    "opted-out": ("it was submitted with --snapshot=off", "submit it without that option"),
    "own-wrapper": (
        "it runs cw-snapshot or cw-standby itself, and this policy runner does not snapshot it",
        "remove that command and rely on the plugin, add --nodes to it, or start a policy runner on its node",
    ),
    "no-requeue": (
        "Slurm is not allowed to requeue it",
        "submit it with --requeue; for --no-requeue, the administrator can set `resume_or_fail`",
    ),
    "short-notice": (
        "Slurm would cancel it at a preemption, before it is saved",
        "raise GraceTime, or set PreemptMode=REQUEUE, on its partition or QOS; with a private /tmp, also "
        "raise KillWait",
    ),
    STEPS_TALK: (
        "its job steps talk to each other or to its batch script in a way that can't be saved",
        "start these programs from one srun, as `ray symmetric-run` does; or start each with an srun of its "
        "own, and let them talk by TCP, as `ray job submit` does",
    ),
    CHANGING_COMMAND: (
        "after a requeue its script would start it differently, so it would start from the top",
        "derive that value from $SLURM_JOB_ID, which a requeue keeps; or compute it in the task itself",
    ),
    "interactive": ("it is interactive, so Slurm would not requeue it", "submit it with sbatch"),
    "heterogeneous": ("it is a heterogeneous job", "submit it as one component, without `:` or hetjob"),
    "terminal": ("it has a terminal", "remove --pty"),
    MPI: (
        "its tasks are connected to Slurm's MPI server",
        "if it does not use MPI, add --mpi=none to srun; if it does, rely on its own checkpoints",
    ),
    "container": (
        "its container runtime, or the way in which it starts containers, is not supported",
        f"use pyxis, or start one Apptainer container at a time; see {_CONTAINERS_REFERENCE}",
    ),
    "container-root": (
        "its container maps its user to root",
        "add --no-container-remap-root to srun, or remove Apptainer's --fakeroot",
    ),
    "container-fuse": (
        "the root file system of its container is a FUSE mount, which only that container can read",
        "remove --writable-tmpfs and --overlay, or use --writable-tmpfs with a folder from "
        "`apptainer build --sandbox`",
    ),
    "container-writable": (
        "it might use Apptainer's --writable on a folder that lacks our mount points",
        "build the folder with `apptainer build --sandbox` before the task starts, and give its full path "
        "in the same command, without a variable",
    ),
    "container-mounts": (
        "its container lacks cw-task or the agent's socket",
        f"run `start-cluster` again, which adds the mounts to enroot; see {_CONTAINERS_REFERENCE}",
    ),
    "input": (
        "it reads standard input from srun, which would restart from the beginning",
        "let the program open the file itself",
    ),
    "output": (
        "its output fills a file that is no log, in which a resumed step would repeat or lose lines",
        "let the program write the file itself; or name it *.log, or list it in CW_HARMLESS_FILES",
    ),
    "piped-output": (
        "its output is piped to a program, which would get only the part after the restore",
        "let the program write a file itself, and read that file",
    ),
    BETWEEN_STEPS: ("its script is not running a job step at the moment", "start long work with srun"),
    "tasks-ended": ("some tasks of its job step have exited", "keep all tasks running until the step ends"),
    "too-many": (
        f"it exceeds {MOST_TASKS} tasks per step, {MOST_STEPS} steps, or {MOST_STEPS_AT_ONCE} steps at once",
        "start one task per node, or use a job array",
    ),
}
KUBERNETES_TEXTS = _COMMON_TEXTS | {
    OBSERVED: (
        "it would be protected, but is only observed",
        "label its namespace with cw-snapshot/protect=true; its policy must not be in observing mode",
    ),
    "not-selected": (
        "no policy selects it",
        "add a policy to the chart value `policy`; the job will be protected from its next run",
    ),
    "gpu-off": (
        "it has GPUs, and its policy lacks `gpu: true`",
        "set the chart value `gpu`; if you wrote your own policy, also set `gpu: true` in it",
    ),
    "no-runner": (
        "no policy runner snapshots it",
        "read the log of the container `policy` in the agent pod on the node of rank 0",
    ),
    "no-agent": (
        "a node has no working agent",
        "check the agent pod on that node, and the chart value `nodeSelector`",
    ),
    "not-wrapped": (
        "a pod was created before its namespace had the label, or while the webhook was unavailable",
        "its next pods will be protected; if they are not, check the Deployment `webhook`",
    ),
    "not-adopted": (
        "the agents have not recorded all its pods as starting together",
        "if only some pods have restarted, restart the others; otherwise read the agents' logs",
    ),
    "opted-out": (
        "its pods have the label cw-snapshot/protect=false",
        "remove that label from their template",
    ),
    "own-wrapper": (
        "it runs cw-snapshot or cw-standby itself, and no policy runner snapshots it",
        "remove that command and rely on the namespace's label, or add a policy that selects it",
    ),
    "no-owner": ("no controller would recreate its pod", "run it as a Job"),
    "no-retries": (
        "it allows no retries, so an evicted pod would not be replaced",
        "allow retries with its `backoffLimit`, `restartPolicy` or `policies`; or set the chart value "
        "`ignoreDisruptions` before you submit it",
    ),
    "no-retry-at-reboot": (
        "it resumes after an eviction, but would fail if its node crashed and came back within minutes",
        "leave it a retry under `backoffLimit`, and let no rule of its `podFailurePolicy` fail it at the "
        "exit code 255. In an MPIJob or a Volcano Job, set `restartPolicy: OnFailure`",
    ),
    "unknown-rule": (
        "cw-snapshot can't tell whether its failure rules let it outlive an eviction",
        "remove that part of its rules, or put a rule for evictions before it",
    ),
    "other-owner": (
        "pods of this kind of controller can't be resumed",
        "use a Job, JobSet, TrainJob, PyTorchJob, MPIJob of v2beta1, Volcano Job or LeaderWorkerSet",
    ),
    "no-ranks": (
        "its pods have no fixed ranks",
        "set `completionMode: Indexed`, with `parallelism` equal to `completions`",
    ),
    "edited": (
        "it was edited since its start, so its next pods would start from the beginning",
        "undo the edit, or restart all its pods",
    ),
    "elastic": ("its number of pods has changed", "restart all its pods, and keep their number constant"),
    "several-containers": ("several containers of a pod have GPUs", "start their work from one container"),
    "other-gpus": ("it uses AMD GPUs, which are not supported", "rely on its own checkpoints"),
    "probes": (
        "its probes would fail during a snapshot or a restore, and can't be run through our wrapper",
        "change or remove that probe of the training container",
    ),
    "sandbox": ("a setting of its pods prevents snapshots", "remove that setting"),
    "shared-empty-dir": (
        "it and a sidecar can both write to the same emptyDir",
        "mount that volume with `readOnly: true` in one of them",
    ),
    "invalid-opt-out": (
        "its annotation cw-snapshot/without names an unknown feature",
        f"list some of {', '.join(opt_out.FEATURES)}; then submit the job again",
    ),
    "invalid-mirror": (
        "its annotation cw-snapshot/mirror is not valid",
        "set it to `auto`, or to the memory for each node, such as `60G`; then submit the job again",
    ),
    "init-system": (
        "its command must be pid 1",
        "set the container's `command` to the training program itself",
    ),
    "tasks-ended": (
        "some of its pods have terminated",
        "if its pods are independent, give its Job `backoffLimitPerIndex`",
    ),
    "too-many": (f"it has more than {MOST_PODS} pods", "start one pod per node"),
    "resuming": (
        "it is being saved or resumed",
        "if this persists, check that all its pods are scheduled, and read their logs",
    ),
    "needs-proof": (
        "it is waiting, because it may still be running on a node that does not answer",
        f"bring the node back; or power it off, and taint it with {OUT_OF_SERVICE}=nodeshutdown:NoExecute",
    ),
}


class UnknownFact(StrEnum):
    """What observing mode can't find out about a job, and what may yet keep it from being protected."""

    SNAPSHOT = "snapshot"
    SAVE_TIME = "save-time"
    PLUGIN = "plugin"
    CONTAINER = "container"
    TASKS = "tasks"


UNKNOWN_TEXTS: Mapping[str, str] = {
    UnknownFact.SNAPSHOT: "whether a snapshot succeeds and can be restored, and whether files keep changing",
    UnknownFact.SAVE_TIME: "whether a save fits into the grace time",
    UnknownFact.PLUGIN: "whether an option of sbatch or srun, or the script, rules protection out. To find "
    "out, add the plugin, which changes no observed job",
    UnknownFact.CONTAINER: "whether the container can hold our wrapper",
    UnknownFact.TASKS: "whether all tasks run and would start alike again, since they hide their variables",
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
