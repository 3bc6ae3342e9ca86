"""Each shape is a public manifest's owner and settings, in our own words and around `lockstep.py`.

`manifests.tsv` says which manifests have which shape. Those labels are model-labelled.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class ManifestShape:
    name: str
    description: str
    kind: str
    """The builder in `controllers.manifests`."""
    pods: int = 1
    script: str = "exec $TRAIN"
    """It runs in /data, and may use the variables that `trial.py` sets."""
    owner: dict[str, Any] = field(default_factory=dict)
    """For the spec of the JobSet's Job, or else of the top owner."""
    pod: dict[str, Any] = field(default_factory=dict)
    container: dict[str, Any] = field(default_factory=dict)
    volumes: dict[str, Any] = field(default_factory=dict)
    """The sources by their mount points, for all containers. Each pod also has an emptyDir at /dev/shm."""
    init: str = ""
    """The Python program of an init container."""
    sidecar: str = ""
    """`native` for an init container that keeps running and has no volumes; `plain` for a container."""
    evicted_rank: int = 0
    reason: str = ""
    """Why it is not protected, also with `ignoreDisruptions`."""
    reason_at_defaults: str = ""
    """Why it is not protected without that value, for a shape that resumes with it."""


_NO_RETRIES = {"backoffLimit": 0}
_PRIVILEGED = {"securityContext": {"privileged": True}}
_CACHE = {"/cache": {"emptyDir": {}}}
_ELASTIC = {"elasticPolicy": {"minReplicas": 1, "maxReplicas": 64}}
_WRITE = """python3 -c 'import os, sys; open(sys.argv[1], "wb").write(os.urandom(32 << 20))'"""
_INSTALLS_AND_DOWNLOADS = f"{_WRITE} /usr/lib/package; {_WRITE} /tmp/model\n"
_INSTALLS_AND_DOWNLOADS += "exec $TRAIN --data /tmp/model --reads /usr/lib/package"
_THROUGH_ETCD = "exec $TORCHRUN --nnodes=1 --nproc-per-node=1 --rdzv-backend=etcd --rdzv-id=$NAMESPACE "
_THROUGH_ETCD += "--rdzv-endpoint=$ETCD lockstep.py --port $PORT"
# The launcher fails at first, as it does until its workers' names resolve. Like sshd, a worker has a handler,
# outlives its rank, and never exits by itself.
_FAILS_AT_FIRST = "[ $K_MPI_JOB_ROLE = worker -o -e tried ] || { echo >tried; sleep 10; exit 1; }\n"
_LAUNCHER_AND_DAEMONS = """[ $K_MPI_JOB_ROLE = worker ] || exec $TRAIN
trap "exit 255" TERM; while :; do $TRAIN & wait; done"""

SHAPES = [
    ManifestShape(
        "job",
        "Job that installs packages and downloads a model, with gcsfuse",
        "job",
        script=_INSTALLS_AND_DOWNLOADS,
        owner={"completionMode": "NonIndexed"},
        sidecar="native",
    ),
    ManifestShape(
        "job-on-failure",
        "Job with `OnFailure`, whose init container fills an `emptyDir`",
        "job",
        script="exec $TRAIN --reads /cache/code",
        pod={"restartPolicy": "OnFailure"},
        volumes=_CACHE,
        init="open('/cache/code', 'w').write('cloned')",
    ),
    ManifestShape(
        "no-retries",
        "Job without retries that downloads a model into an `emptyDir`",
        "job",
        script=f"{_WRITE} /cache/model; exec $TRAIN --data /cache/model",
        owner=_NO_RETRIES | {"completionMode": "NonIndexed"},
        volumes=_CACHE,
        reason_at_defaults="no-retries",
    ),
    ManifestShape(
        "privileged-job",
        "privileged Job without retries, with gcsfuse",
        "job",
        script=_INSTALLS_AND_DOWNLOADS,
        owner=_NO_RETRIES,
        container=_PRIVILEGED,
        sidecar="native",
        reason_at_defaults="no-retries",
    ),
    ManifestShape(
        "host-network",
        "the same with `hostNetwork` and Google's NCCL plugin",
        "job",
        pods=2,
        script="exec $TRAIN --data /cache/plugin.so",
        owner=_NO_RETRIES,
        pod={"hostNetwork": True, "dnsPolicy": "ClusterFirstWithHostNet"},
        container=_PRIVILEGED,
        volumes=_CACHE,
        init="import glob, shutil; shutil.copy(glob.glob('/usr/lib/*/libbz2*')[0], '/cache/plugin.so')",
        sidecar="native",
        reason_at_defaults="no-retries",
    ),
    ManifestShape("trainjob", "TrainJob", "trainjob"),
    ManifestShape("pytorchjob", "PyTorchJob with `OnFailure`", "pytorchjob", pods=2),
    ManifestShape("privileged-pytorchjob", "the same, privileged", "pytorchjob", container=_PRIVILEGED),
    ManifestShape(
        "init-clears-outputs",
        "the same, whose init container clears its output folder",
        "pytorchjob",
        script="""python3 -c 'import os; os.makedirs("out")'; echo >out/config.json
        exec $TRAIN --reads out/config.json 3>>out/events""",
        init="import shutil; shutil.rmtree('/data/out', ignore_errors=True)",
    ),
    ManifestShape("elastic", "PyTorchJob with elastic bounds", "pytorchjob", pods=2, owner=_ELASTIC),
    ManifestShape(
        "elastic-etcd",
        "the same, whose torchrun meets in etcd",
        "pytorchjob",
        script=_THROUGH_ETCD,
        owner=_ELASTIC,
    ),
    ManifestShape(
        "no-retries-etcd",
        "Job without retries, whose torchrun meets in etcd",
        "job",
        script=_THROUGH_ETCD,
        owner=_NO_RETRIES,
        reason_at_defaults="no-retries",
    ),
    ManifestShape(
        "never-restarted",
        "PyTorchJob with `restartPolicy: Never`",
        "pytorchjob",
        pods=2,
        pod={"restartPolicy": "Never"},
        reason_at_defaults="no-retries",
    ),
    ManifestShape(
        "jobset-no-retries",
        "JobSet without retries, and with its default `OnFailure`",
        "jobset",
        owner=_NO_RETRIES,
        reason_at_defaults="no-retries",
    ),
    ManifestShape(
        "probe",
        "a readiness probe",
        "job",
        container={"readinessProbe": {"exec": {"command": ["sleep", "0"]}}},
    ),
    ManifestShape("terminal", "`tty`", "jobset", container={"tty": True, "stdin": True}),
    ManifestShape(
        "shared-empty-dir",
        "a sidecar that writes the job's `emptyDir`",
        "job",
        volumes=_CACHE,
        sidecar="plain",
        reason="shared-empty-dir",
    ),
    ManifestShape(
        "mpijob",
        "MPIJob, whose worker is evicted",
        "mpijob",
        pods=2,
        script=_FAILS_AT_FIRST + _LAUNCHER_AND_DAEMONS,
        pod={"restartPolicy": None},
        evicted_rank=1,
    ),
    ManifestShape(
        "mpijob-no-retries",
        "MPIJob without retries, whose launcher is evicted",
        "mpijob",
        pods=2,
        script=_LAUNCHER_AND_DAEMONS,
        owner={"runPolicy": _NO_RETRIES, "launcherCreationPolicy": "WaitForWorkersReady"},
        reason_at_defaults="no-retries",
    ),
    ManifestShape("volcano", "Volcano Job with `OnFailure`", "volcanojob", pods=2),
    ManifestShape(
        "volcano-restarts",
        "Volcano Job that restarts all its pods at an eviction",
        "volcanojob",
        pods=2,
        owner={"policies": [{"event": "PodEvicted", "action": "RestartJob"}]},
        evicted_rank=1,
    ),
    ManifestShape(
        "statefulset",
        "StatefulSet with our label on its template",
        "statefulset",
        pods=2,
        script="$TRAIN && exec python3 -c 'import signal; signal.pause()'",
    ),
    ManifestShape("tfjob", "TFJob", "tfjob", owner={"enableDynamicWorker": False}, reason="no-retries"),
    ManifestShape("tfjob-dynamic", "TFJob of workers with `enableDynamicWorker`", "tfjob", pods=2),
    ManifestShape(
        "jaxjob-no-retries",
        "JAXJob with `backoffLimit: 0`",
        "jaxjob",
        owner={"runPolicy": _NO_RETRIES},
        reason_at_defaults="no-retries",
    ),
]
