"""A stand-in for the API server in tests that have no Kubernetes, and the objects that they put into it.

As a program, it is a node's driver without its CSI part: table_api.py OBJECTS.json FOLDER STATE_DIR
"""

from __future__ import annotations

import json
import signal
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.kubernetes.admission.wrapping import patch_for
from cw_snapshot.coordinator.kubernetes.driver.run_control import PodRunControl
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments

DEFAULT_POLICY = Path(__file__).parents[3] / "deploy/kubernetes/policies/default.yaml"
INDEX = "batch.kubernetes.io/job-completion-index"
TEMPLATE = {"spec": {"containers": [{"name": "main", "image": "image", "command": ["train"]}]}}


@dataclass
class TableApi:
    """Objects by path. A list has all objects below its path, whatever the selector."""

    objects: dict[str, Any] = field(default_factory=dict)
    events: list[Any] = field(default_factory=list)
    file: Path | None = None
    """Replaces `objects` at each request."""
    limit: object = None
    host: str = "table"

    def get(self, path, parse=dict, **_):
        objects = json.loads(self.file.read_text()) if self.file else self.objects
        if path.endswith("/pods"):
            return parse({"items": [pod for key, pod in objects.items() if key.startswith(path)]})
        return parse(objects[path]) if path in objects else None

    def change(self, _method, _path, event):
        self.events.append(event)

    def call(self, method, path, event, _limit, /, **_):
        if method == "GET":
            return 200, self.get(path) | {"metadata": {}}
        if event["metadata"] in [known["metadata"] for known in self.events]:
            return 409, {}
        self.events.append(event)
        return 201, event

    def install(self, policy: str = "") -> None:
        self.objects["/api/v1/namespaces/ours-runs"] = {"metadata": {}}
        data = {"policy.yaml": policy or DEFAULT_POLICY.read_text()}
        self.objects["/api/v1/namespaces/ours/configmaps/policy"] = {"data": data}

    def add(self, api: str, kind: str, name: str, spec: Any, owner: Any = None, **metadata: Any) -> Any:
        """Put an object into the namespace `team`."""
        metadata = {"name": name, "namespace": "team", "uid": f"uid-{kind}-{name}"} | metadata
        metadata.setdefault("creationTimestamp", "2030-01-01T00:00:00Z")
        if owner:
            reference = {key: owner[key] for key in ("apiVersion", "kind")} | {"controller": True}
            metadata["ownerReferences"] = [
                reference | {key: owner["metadata"][key] for key in ("name", "uid")}
            ]
        path = f"/{'api' if api == 'v1' else 'apis'}/{api}/namespaces/team/{kind.lower()}s/{name}"
        self.objects[path] = json.loads(
            json.dumps({"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec})
        )
        return self.objects[path]

    def job(self, size: int, name: str = "llama", owner: Any = None, **spec: Any) -> Any:
        return self.add("batch/v1", "Job", name, job_spec(size) | spec, owner)

    def pod(self, name: str, owner: Any, index: int = 0, *, wrapped: bool = True, **metadata: Any) -> Any:
        spec = (owner["spec"] if owner else {}).get("template", TEMPLATE)["spec"] | {"nodeName": f"n{index}"}
        pod = self.add("v1", "Pod", name, spec, owner, **{"annotations": {INDEX: str(index)}} | metadata)
        pod["status"] = {"phase": "Running"}
        apply_patch(pod, patch_for(pod, 300) if wrapped else [])
        return pod

    def remove(self, gone: Any) -> None:
        self.objects = {path: kept for path, kept in self.objects.items() if kept is not gone}


def apply_patch(api_object: Any, patch: list[dict[str, Any]]) -> None:
    for change in patch:
        *parents, last = change["path"].split("/")[1:]
        place = api_object
        for key in parents:
            place = place[int(key) if key.isdigit() else key]
        place[last] = change["value"]


def job_spec(size: int) -> dict[str, Any]:
    return {"completionMode": "Indexed", "completions": size, "parallelism": size, "template": TEMPLATE}


def evict(pod: Any, now: float, grace: int | None = None) -> None:
    """:param grace: the seconds that the eviction names, in place of the pod's."""
    grace = grace or pod["spec"].get("terminationGracePeriodSeconds", 30)
    end = datetime.fromtimestamp(now + grace, UTC).isoformat()
    pod["metadata"] |= {"deletionTimestamp": end, "deletionGracePeriodSeconds": grace}


if __name__ == "__main__":
    from cw_snapshot.coordinator.kubernetes.driver.service import PodDriver

    objects_file, folder, state_dir = map(Path, sys.argv[1:])
    settings = Settings(state_dir)
    control = PodRunControl(TableApi(file=objects_file), PodRunDocuments.of(settings), "ours")
    PodDriver(settings, control, "n1").serve(folder)
    print("ready", flush=True)
    signal.pause()
