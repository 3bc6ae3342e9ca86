"""Decides whether a new pod is put behind cw-standby, and how. Pure.

deploy/kubernetes/templates/admission-policy.yaml says the same in CEL, and a test compares the two. Both see
only the pod, so whatever depends on its owner is left to the driver.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission import probes
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS, OwnerKind
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.snapshot.files.container.areas import WRAPPED_POD_MOUNT

PROTECT_LABEL = "cw-snapshot/protect"
WRAPPED_LABEL = "cw-snapshot/wrapped"
LWS = "leaderworkerset.sigs.k8s.io/"
DRIVER = "cw-snapshot"
"""The name of our CSI driver, and of its volume in a pod."""
PLUGINS_VOLUME = "cw-snapshot-nccl"
"""The name of that volume in a pod that is not wrapped, and has only our plugins for NCCL."""
ADDED_POLICY = "cw-snapshot/added-failure-policy"
"""The annotation of the pods whose owner's failure rules admission has changed. It has these values:"""
NO_RETRIES = "no-retries"
HAS_RETRIES = "has-retries"
FAILS_IF_REFUSED = "fails-if-refused"
RESUME_FROM = "cw-snapshot/from"
"""The annotation by which a workload asks for a snapshot in place of its command."""
MUST_RESUME = "cw-snapshot/must-resume"
"""The annotation by which admission marks the pod templates of such a workload."""
_OPT_OUT_VALUES = ("false", "off", "no", "0", "disabled")
_GPU = re.compile(r"amd\.com/gpu.*|nvidia\.com/(?!.*(hostdev|mlnx|rdma|roce|sriov|net|nic)).*")
"""Sites name NVIDIA's GPUs after their model, as in nvidia.com/a100. Its NICs have the same prefix."""
_AMD_GPU = "amd.com/gpu"
_OUR_WRAPPERS = re.compile("cw-standby|resume-or-run")
_NATIVE_RUNTIME = re.compile("nvidia.*|amd|runc|crun")
_TRAINER_NAMES = ("pytorch", "node", "trainer", "train", "training")
_SIDECAR = re.compile("proxy|sidecar|exporter|fluent|vault|logger|tensorboard")
_STANDBY = f"{WRAPPED_POD_MOUNT}/pod/cw-standby"
_DEFAULT_GRACE_SECONDS = 30
"""Kubernetes' default for terminationGracePeriodSeconds."""
_UNITS = {
    "m": Decimal("0.001"),
    **{unit: Decimal(1000**power) for power, unit in enumerate("kMGTPE", 1)},
    **{f"{unit}i": Decimal(1024**power) for power, unit in enumerate("KMGTPE", 1)},
}


def labels_of(api_object: Any) -> dict[str, str]:
    return dict(api_object["metadata"].get("labels") or {})


def annotations_of(api_object: Any) -> dict[str, str]:
    return dict((api_object.get("metadata") or {}).get("annotations") or {})


def controller_of(api_object: Any) -> dict[str, Any]:
    """Return the reference to the owner that manages an object; empty if it has none."""
    references = api_object["metadata"].get("ownerReferences") or ()
    return next((owner for owner in references if owner.get("controller")), {})


def owner_kind_of_pod(pod: Any) -> OwnerKind | None:
    """Return the row of the table of owners for which a pod is wrapped. That is `JOB` for any Job's pod."""
    reference = controller_of(pod)
    controller = f"{reference.get('apiVersion')}/{reference.get('kind')}"
    labels = labels_of(pod)
    return next((owner for owner in OWNERS if owner.pods and owner.pods.include(controller, labels)), None)


def is_wrapped(pod: Any) -> bool:
    volumes = (volume for volume in pod["spec"].get("volumes") or () if volume.get("name") != PLUGINS_VOLUME)
    return any(volume.get("csi", {}).get("driver") == DRIVER for volume in volumes)


def added_policy_of(pod: Any) -> str:
    """Return the value of `ADDED_POLICY` of a pod or a pod template, or ""."""
    return str((pod["metadata"].get("annotations") or {}).get(ADDED_POLICY, ""))


def must_resume(api_object: Any) -> bool:
    """Return whether a workload, template or pod asks for a snapshot, or its workload has done so."""
    annotations = annotations_of(api_object)
    return bool(annotations.get(RESUME_FROM, "").strip()) or MUST_RESUME in annotations


def gpus_in(container: Any) -> int:
    """Return a container's GPUs. A claim of dynamic resource allocation counts as one."""
    resources = container.get("resources") or {}
    limits = resources.get("limits") or {}
    gpu_count = sum(int(quantity(number)) for name, number in limits.items() if _GPU.fullmatch(name))
    return gpu_count or len(resources.get("claims") or ())


def training_container(pod: Any) -> int:
    """Return the index of the container that trains.

    The signs, the strongest first: it has GPUs, has a usual trainer's name, is kubectl's default container,
    is not named like a sidecar, and requests the most memory.
    """
    containers = pod["spec"]["containers"]
    default_name = (pod["metadata"].get("annotations") or {}).get("kubectl.kubernetes.io/default-container")

    def signs(index: int) -> tuple[bool, bool, bool, bool, Decimal]:
        container = containers[index]
        name = container["name"]
        memory = container.get("resources", {}).get("requests", {}).get("memory", "0")
        has_gpus = gpus_in(container) > 0
        return (
            has_gpus,
            name in _TRAINER_NAMES,
            name == default_name,
            not _SIDECAR.search(name),
            quantity(memory),
        )

    return max(range(len(containers)), key=signs)


def why_left_alone(pod: Any) -> UnprotectedReason | None:
    """Return why admission does not wrap a pod that is not wrapped yet."""
    reason = why_template_is_left_alone(pod)
    if reason and reason.code in ("own-wrapper", "opted-out"):  # its user has chosen that, whatever the owner
        return reason
    owner = controller_of(pod)
    if not owner:
        return UnprotectedReason("no-owner")
    if owner_kind_of_pod(pod) is None:
        return UnprotectedReason("other-owner", owner["kind"])
    return reason


def why_template_is_left_alone(template: Any) -> UnprotectedReason | None:
    """Return why admission does not wrap the pods of this template, even if their owner is a known one."""
    spec = template["spec"]
    trainer = spec["containers"][training_container(template)]
    if _has_own_wrapper(spec):
        return UnprotectedReason("own-wrapper")
    if labels_of(template).get(PROTECT_LABEL, "").lower() in _OPT_OUT_VALUES:
        return UnprotectedReason("opted-out")
    if sum(gpus_in(container) > 0 for container in spec["containers"]) > 1:
        return UnprotectedReason("several-containers")
    # No take supports them, and RCCL exports NCCL's names, which our library would wrap.
    limits = (trainer.get("resources") or {}).get("limits") or {}
    if quantity(limits.get(_AMD_GPU, 0)):
        return UnprotectedReason("other-gpus", _AMD_GPU)
    probe_obstacle = _probe_obstacle(template, trainer)
    if probe_obstacle:
        return UnprotectedReason("probes", probe_obstacle)
    setting = foreign_sandbox(spec)
    return UnprotectedReason("sandbox", setting) if setting else None


def _probe_obstacle(template: Any, trainer: Any) -> str:
    """Return why a training container's probes can't be left to cw-standby, or ""."""
    for owner in OWNERS:
        is_of_owner = owner.pods and owner.pods.include(owner.pods.controller, labels_of(template))
        # Its probes would succeed while it waits for a restore, and a Service would send it requests.
        if is_of_owner and not owner.allows_probes and probes.has_probes(trainer):
            return f"a {owner.name} may serve requests"
    return probes.unsupported(trainer)


def empty_dir_of_sidecar(pod: Any) -> str:
    """Return an emptyDir on disk that both the training and a sidecar can write, or "".

    Such a volume can't be handled either way. Restoring it would replace files that the new pod's sidecar has
    open, and leaving it out would lose the job's own files.
    """
    spec = pod["spec"]
    sidecars = list(spec["containers"])
    trainer = sidecars.pop(training_container(pod))
    # An init container that always restarts is a sidecar too.
    sidecars += [init for init in spec.get("initContainers", ()) if init.get("restartPolicy") == "Always"]

    def written_by(containers: list[Any]) -> set[str]:
        mounts = (mount for container in containers for mount in container.get("volumeMounts", ()))
        return {mount["name"] for mount in mounts if not mount.get("readOnly")}

    empty_dirs = (volume for volume in spec.get("volumes", ()) if "emptyDir" in volume)
    on_disk: set[str] = {volume["name"] for volume in empty_dirs if not volume["emptyDir"].get("medium")}
    return min(on_disk & written_by([trainer]) & written_by(sidecars), default="")


def save_seconds_of(pod: Any) -> int:
    """Return the `save_seconds` with which a pod was wrapped; 0 if it was not."""
    command = pod["spec"]["containers"][training_container(pod)].get("command") or []
    option = re.search(r" --grace=([0-9]{1,9})s", " ".join(command[:4])) if is_wrapped(pod) else None
    return int(option[1]) if option else 0


def patch_for(pod: Any, save_seconds: int) -> list[dict[str, Any]]:
    """Return the JSON patch that wraps a pod; empty if it is left alone.

    :param save_seconds: is added to the pod's grace period, so that the job keeps all of its own.
    """
    if why_left_alone(pod):
        return []
    spec = pod["spec"]
    index = training_container(pod)
    trainer = spec["containers"][index]
    grace = spec.get("terminationGracePeriodSeconds", _DEFAULT_GRACE_SECONDS)
    standby = [_STANDBY, f"--pod={grace}s", f"--grace={save_seconds}s"]
    # Only the driver can tell whether such a pod may start its command.
    if added_policy_of(pod) == NO_RETRIES:
        standby.append("--require-proof")
    if must_resume(pod):
        standby.append("--must-resume")
    command = ["--", *trainer["command"]] if trainer.get("command") else ["--entry-point", "--"]
    volume = {"name": DRIVER, "csi": {"driver": DRIVER, "readOnly": True}}
    mount = {"name": DRIVER, "mountPath": WRAPPED_POD_MOUNT, "readOnly": True}
    values_by_path = {
        "/metadata/labels": labels_of(pod) | {WRAPPED_LABEL: "true"},
        "/spec/terminationGracePeriodSeconds": grace + save_seconds,
        "/spec/volumes": [*spec.get("volumes", ()), volume],
        f"/spec/containers/{index}/volumeMounts": [*trainer.get("volumeMounts", ()), mount],
        f"/spec/containers/{index}/command": [*standby, *command],
    }
    for name, value in probes.changed_fields(trainer, _STANDBY).items():
        values_by_path[f"/spec/containers/{index}/{name}"] = value
    return [{"op": "add", "path": path, "value": value} for path, value in values_by_path.items()]


def _has_own_wrapper(spec: Any) -> bool:
    """Return whether a pod already uses cw-standby or `resume-or-run`.

    A script in the image may start cw-standby, so its usual volume counts too.
    """
    for volume in spec.get("volumes") or ():
        if volume["name"] in ("cws", DRIVER):
            return True
        if volume.get("persistentVolumeClaim", {}).get("claimName") == "cws":
            return True
    for container in spec["containers"]:
        words = [*container.get("command", ()), *container.get("args", ())]
        if any(_OUR_WRAPPERS.search(word) for word in words):
            return True
    return False


def foreign_sandbox(spec: Any) -> str:
    """Return the setting that keeps cw-standby from running, or from reaching the driver and the agent."""
    systems = (spec.get("os", {}).get("name"), spec.get("nodeSelector", {}).get("kubernetes.io/os"))
    if "windows" in systems:
        return "Windows"
    if spec.get("hostPID"):
        return "hostPID"
    if spec.get("hostUsers") is False:
        return "hostUsers: false"
    runtime = spec.get("runtimeClassName", "runc")
    return "" if _NATIVE_RUNTIME.fullmatch(runtime) else f"runtimeClassName: {runtime}"


def quantity(value: object) -> Decimal:
    """Read a resource quantity that the API server has checked, such as 512Mi or 1e3."""
    text = str(value)
    number = text.rstrip("mkKMGTPEi")
    return Decimal(number) * _UNITS.get(text.removeprefix(number), 1)
