"""Makes the workers and the launcher's Job of an MPIJob, following Kubeflow's mpi-operator v0.8.2.

A worker is made again only once its pod is gone. The MPIJob ends with the launcher's Job, or with a worker
that the kubelet has evicted.
Left out: Intel's MPI and MPICH, discover_hosts.sh, scaling down, gang scheduling, and replicaStatuses.
"""

from __future__ import annotations

from base64 import b64encode
from copy import deepcopy
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    conditions,
    env_entries,
    headless_service,
    set_condition,
)

_PREFIX = "training.kubeflow.org/"
_ROOTS_KEYS = "/root/.ssh"
_RESTART_POLICIES = {"Launcher": "OnFailure", "Worker": "Never"}


def reconcile(client: WatchingClient, job: Any) -> None:
    policy = job["spec"].get("runPolicy", {})
    if conditions(job).keys() & {"Succeeded", "Failed"}:
        if policy.get("cleanPodPolicy", "None") != "None":
            _delete_workers(client, job)
        return
    set_condition(job, "Created", "MPIJobCreated")
    is_suspended = bool(policy.get("suspend"))
    launcher = client.children(job, "Job").get(_name(job, "launcher"))
    if not (launcher and conditions(launcher).keys() & {"Complete", "Failed"}):
        _create_missing(client, job, has_launcher=launcher is not None, is_suspended=is_suspended)
    if launcher and bool(launcher["spec"].get("suspend")) != is_suspended:
        client.patch(launcher, {"spec": {"suspend": is_suspended}})
    if is_suspended:
        _delete_workers(client, job)
    set_condition(job, "Suspended", "MPIJobSuspended" if is_suspended else "MPIJobResumed", is_suspended)

    of_launcher = conditions(launcher) if launcher else {}
    if "Complete" in of_launcher:
        set_condition(job, "Succeeded", "MPIJobSucceeded")
    elif "Failed" in of_launcher:
        set_condition(job, "Failed", of_launcher["Failed"])
    elif any(pod["status"].get("reason") == "Evicted" for pod in client.children(job, "Pod").values()):
        set_condition(job, "Failed", "MPIJobEvicted")


def _name(job: Any, *words: object) -> str:
    return "-".join([job["metadata"]["name"], *map(str, words)])


def _worker_names(job: Any) -> list[str]:
    count = job["spec"]["mpiReplicaSpecs"].get("Worker", {}).get("replicas", 0)
    return [_name(job, "worker", index) for index in range(count)]


def _labels(job: Any) -> dict[str, str]:
    return {f"{_PREFIX}operator-name": "mpi-operator", f"{_PREFIX}job-name": _name(job)}


def _delete_workers(client: WatchingClient, job: Any) -> None:
    for pod in client.children(job, "Pod").values():
        client.delete(pod)


def _create_missing(client: WatchingClient, job: Any, *, has_launcher: bool, is_suspended: bool) -> None:
    spec = job["spec"]
    if not client.children(job, "Service"):
        service = headless_service(job, _name(job), _labels(job))
        service["spec"]["publishNotReadyAddresses"] = bool(spec.get("runLauncherAsWorker"))
        for made in (service, _host_file(job), _keys(job)):
            client.create(made)
    names = [] if is_suspended else _worker_names(job)
    for index, name in enumerate(names):
        if name not in client.children(job, "Pod"):
            client.create(_worker(job, name, index))
    ready = [pod for pod in client.children(job, "Pod").values() if "Ready" in conditions(pod)]
    waits = spec.get("launcherCreationPolicy") == "WaitForWorkersReady" and len(ready) < len(names)
    if not (has_launcher or waits):
        client.create(_launcher(job, is_suspended=is_suspended))


def _with_data(job: Any, kind: str, name: str, data: dict[str, str]) -> Any:
    made = child_of(job, "Pod", name, {"spec": {}})
    return {"apiVersion": "v1", "kind": kind, "metadata": made["metadata"], "data": data}


def _host_file(job: Any) -> Any:
    spec = job["spec"]
    hosts = [_name(job, "launcher")] * bool(spec.get("runLauncherAsWorker")) + _worker_names(job)
    domain = f"{_name(job)}.{job['metadata']['namespace']}.svc"
    lines = (f"{host}.{domain} slots={spec.get('slotsPerWorker', 1)}\n" for host in hosts)
    return _with_data(job, "ConfigMap", _name(job, "config"), {"hostfile": "".join(lines)})


def _keys(job: Any) -> Any:
    key = ec.generate_private_key(ec.SECP521R1())
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    public = key.public_key().public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    data = {"ssh-privatekey": private, "ssh-publickey": public + b"\n"}
    return _with_data(
        job, "Secret", _name(job, "ssh"), {name: b64encode(data[name]).decode() for name in data}
    )


def _mount(spec: Any, volume: dict[str, Any], path: str) -> None:
    spec.setdefault("volumes", []).append(volume)
    spec["containers"][0].setdefault("volumeMounts", []).append({"name": volume["name"], "mountPath": path})


def _template(job: Any, role: str, host: str, variables: dict[str, Any]) -> Any:
    replica = job["spec"]["mpiReplicaSpecs"][role]
    template = deepcopy(replica["template"])
    add_metadata(template, "labels", _labels(job) | {f"{_PREFIX}job-role": role.lower()})
    spec = template["spec"]
    spec |= {"hostname": host, "subdomain": _name(job)}
    spec["restartPolicy"] = replica.get("restartPolicy", _RESTART_POLICIES[role])
    entries = env_entries({"K_MPI_JOB_ROLE": role.lower()} | variables)
    spec["containers"][0].setdefault("env", []).extend(entries)
    folder = job["spec"].get("sshAuthMountPath", _ROOTS_KEYS)
    files = {"id_rsa": "ssh-privatekey", "id_rsa.pub": "ssh-publickey", "authorized_keys": "ssh-publickey"}
    secret = {
        "secretName": _name(job, "ssh"),
        "items": [{"key": files[path], "path": path} for path in files],
    }
    mode = {"defaultMode": 0o600} if folder == _ROOTS_KEYS else {}
    _mount(spec, {"name": "ssh-auth", "secret": secret | mode}, folder)
    return template


def _worker(job: Any, name: str, index: int) -> Any:
    pod = child_of(job, "Pod", name, _template(job, "Worker", name, {}))
    first_index = bool(job["spec"].get("runLauncherAsWorker"))
    add_metadata(pod, "labels", {"replica-index": first_index + index}, _PREFIX)
    searches = pod["spec"].setdefault("dnsConfig", {}).setdefault("searches", [])
    searches.append(f"{_name(job)}.{job['metadata']['namespace']}.svc.cluster.local")
    container = pod["spec"]["containers"][0]
    if not container.keys() & {"command", "args"}:
        container["command"] = ["/usr/sbin/sshd", "-De"]
    return pod


def _launcher(job: Any, *, is_suspended: bool) -> Any:
    is_worker = job["spec"].get("runLauncherAsWorker")
    variables = {
        "OMPI_MCA_orte_keep_fqdn_hostnames": "true",
        "OMPI_MCA_orte_default_hostfile": "/etc/mpi/hostfile",
        "OMPI_MCA_plm_rsh_args": "-o ConnectionAttempts=10",
        "OMPI_MCA_orte_set_default_slots": job["spec"].get("slotsPerWorker", 1),
    }
    if not is_worker:
        variables |= {"NVIDIA_VISIBLE_DEVICES": "", "NVIDIA_DRIVER_CAPABILITIES": ""}
    name = _name(job, "launcher")
    template = _template(job, "Launcher", name, variables)
    add_metadata(template, "labels", {"replica-index": 0} if is_worker else {}, _PREFIX)
    _mount(
        template["spec"], {"name": "mpi-job-config", "configMap": {"name": _name(job, "config")}}, "/etc/mpi"
    )
    policy = job["spec"].get("runPolicy", {})
    limits = ("backoffLimit", "activeDeadlineSeconds", "ttlSecondsAfterFinished")
    spec = {"template": template, "podReplacementPolicy": "Failed", "suspend": is_suspended}
    spec |= {limit: policy[limit] for limit in limits if limit in policy}
    return child_of(job, "Job", name, {"metadata": {"labels": {"app": _name(job)}}, "spec": spec})
