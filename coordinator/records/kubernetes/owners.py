"""The kinds of workload whose pods we protect, as rows of one table.

The webhook, the driver and the runner read it here. The chart's admission policies and roles read it from
`templates/_owners.tpl`, which `scripts/generate-reference` writes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

_KUBEFLOW = "training.kubeflow.org/"


@dataclass(frozen=True, slots=True)
class OwnedPods:
    """How admission, which sees only a pod, knows the pods of a kind."""

    controller: str
    """GROUP/VERSION/KIND of the pod's controller."""
    label: str = ""
    """A label that the pod must have too."""
    value: str = ""
    """That label's value; empty for any."""

    def include(self, controller: str, labels: Mapping[str, str]) -> bool:
        has_label = not self.label or (self.label in labels and self.value in ("", labels[self.label]))
        return controller == self.controller and has_label


@dataclass(frozen=True, slots=True)
class OwnerRoles:
    """Where a kind keeps its *roles*, each of which has `replicas` and a pod `template`."""

    field: str
    """Of the spec. It maps each role's name to the role, unless `is_list`."""
    is_list: bool = False
    name_label: str = f"{_KUBEFLOW}job-name"
    """This label and the next two give a pod's workload, its role, and its index in that role."""
    role_label: str = f"{_KUBEFLOW}replica-type"
    index_label: str = f"{_KUBEFLOW}replica-index"


@dataclass(frozen=True, slots=True)
class OperatorRestarts:
    """How Kubeflow's training operator (1.9) treats a role's `restartPolicy` for one of its kinds."""

    default: str
    at_eviction: tuple[str, ...] = ("OnFailure", "Always", "ExitCode")
    """Those with which the workload outlives the eviction of a running pod."""


@dataclass(frozen=True, slots=True)
class OwnerKind:
    name: str
    """As in a run's title, KIND/NAME."""
    api: str
    kind: str
    pods: OwnedPods | None
    """None if its pods are those of Jobs."""
    roles: OwnerRoles | None = None
    restarts: OperatorRestarts | None = None
    has_template: bool = False
    """Whether its only pod template is `spec.template`."""
    allows_probes: bool = True
    """False if it may serve requests, so that a pod which waits for its restore must not look ready."""
    short_name: str = ""

    @property
    def plural(self) -> str:
        return f"{self.kind.lower()}s"

    @property
    def reference(self) -> str:
        """GROUP/VERSION/KIND. The kind alone is not enough: Volcano has a Job too."""
        return f"{self.api}/{self.kind}"

    def path(self, namespace: str = "", name: str = "") -> str:
        """Return the API path of a workload, of a namespace's list, or of the cluster's."""
        scope = f"/namespaces/{namespace}" if namespace else ""
        return f"/apis/{self.api}{scope}/{self.plural}/{name}".removesuffix("/")


def _of_training_operator(kind: str, field: str, restarts: OperatorRestarts) -> OwnerKind:
    api = "kubeflow.org/v1"
    return OwnerKind(kind, api, kind, OwnedPods(f"{api}/{kind}"), OwnerRoles(field), restarts)


JOB = OwnerKind("Job", "batch/v1", "Job", OwnedPods("batch/v1/Job"), has_template=True)
JOB_SET = OwnerKind("JobSet", "jobset.x-k8s.io/v1alpha2", "JobSet", None)
TRAIN_JOB = OwnerKind("TrainJob", "trainer.kubeflow.org/v1alpha1", "TrainJob", None)
LEADER_WORKER_SET = OwnerKind(
    "LeaderWorkerSet",
    "leaderworkerset.x-k8s.io/v1",
    "LeaderWorkerSet",
    OwnedPods("apps/v1/StatefulSet", "leaderworkerset.sigs.k8s.io/name"),
    allows_probes=False,
    short_name="lws",
)
STATEFUL_SET = OwnerKind(
    "StatefulSet",
    "apps/v1",
    "StatefulSet",
    OwnedPods("apps/v1/StatefulSet", "cw-snapshot/protect", "true"),  # any other may be a database
    has_template=True,
    short_name="sts",
)
MPI_JOB = OwnerKind(
    "MPIJob",
    "kubeflow.org/v2beta1",  # v1 starts its ranks by `kubectl exec`, outside the pods' process trees
    "MPIJob",
    OwnedPods("kubeflow.org/v2beta1/MPIJob"),  # the launcher is a Job's pod
    OwnerRoles("mpiReplicaSpecs", role_label=f"{_KUBEFLOW}job-role"),
)
VOLCANO_JOB = OwnerKind(
    "VolcanoJob",
    "batch.volcano.sh/v1alpha1",
    "Job",
    OwnedPods("batch.volcano.sh/v1alpha1/Job"),
    OwnerRoles(
        "tasks",
        is_list=True,
        name_label="volcano.sh/job-name",
        role_label="volcano.sh/task-spec",
        index_label="volcano.sh/task-index",
    ),
    short_name="vcjob",
)
OWNERS = (
    JOB,
    JOB_SET,
    TRAIN_JOB,
    _of_training_operator("PyTorchJob", "pytorchReplicaSpecs", OperatorRestarts("OnFailure")),
    _of_training_operator("PaddleJob", "paddleReplicaSpecs", OperatorRestarts("OnFailure")),
    _of_training_operator("JAXJob", "jaxReplicaSpecs", OperatorRestarts("Never")),
    # The operator counts a running pod as failed from its deletion on. These two then fail the workload.
    _of_training_operator("XGBoostJob", "xgbReplicaSpecs", OperatorRestarts("Never", ("ExitCode",))),
    _of_training_operator("TFJob", "tfReplicaSpecs", OperatorRestarts("Never", ())),
    MPI_JOB,
    VOLCANO_JOB,
    LEADER_WORKER_SET,
    STATEFUL_SET,
)
"""A pod is of the first kind whose `pods` include it."""
OWNERS_BY_NAME = {owner.name: owner for owner in OWNERS}
_BY_REFERENCE = {owner.reference: owner for owner in OWNERS}


def owner_kind_of(workload_or_reference: Mapping[str, Any]) -> OwnerKind | None:
    return _BY_REFERENCE.get(f"{workload_or_reference.get('apiVersion')}/{workload_or_reference.get('kind')}")


def owner_kind_at(path: str) -> OwnerKind:
    """Return the kind of the workload with this API path, such as a run's `owner_path`."""
    _, _, group, _, _, _, plural, _ = path.split("/")
    return next(owner for owner in OWNERS if owner.api.startswith(f"{group}/") and owner.plural == plural)


def roles_of(workload: Any, roles: OwnerRoles) -> dict[str, Any]:
    """Return a workload's roles by the value of their `role_label`, in the order of their ranks."""
    declared = workload["spec"][roles.field]
    if roles.is_list:
        return {role["name"]: role for role in declared}
    return {name.lower(): declared[name] for name in sorted(declared, key=str.lower)}


def chart_template() -> str:
    """Return the text of the chart's `_owners.tpl`."""

    def row(owner: OwnerKind) -> str:
        group, version = owner.api.split("/")
        derived = {"group": group, "version": version, "plural": owner.plural, "reference": owner.reference}
        return json.dumps(asdict(owner) | derived)

    return (
        "{{- /* Generated by scripts/generate-reference from coordinator/records/kubernetes/owners.py. */}}\n"
        '{{- define "owners" }}[\n' + ",\n".join(map(row, OWNERS)) + "\n]{{ end }}\n"
    )
