"""Makes the pods of a workload in a table, through our webhook and the stand-ins for its controllers."""

from __future__ import annotations

import base64
import json
from copy import deepcopy
from itertools import count
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission import webhook
from tests.support.kubernetes.controllers import kinds, leaderworkerset
from tests.support.kubernetes.controllers.objects import add_metadata, child_of, digest
from tests.support.kubernetes.controllers.reconcilers import RECONCILERS
from tests.support.kubernetes.table_api import INDEX, TableApi, apply_patch

_UIDS = count()


def admitted(api_object: Any, old: Any = None, path: str = webhook.RESUME_PATH) -> Any:
    request = {"uid": "1", "operation": "UPDATE" if old else "CREATE", "object": api_object, "oldObject": old}
    response = webhook.answer_to({"request": request}, path, 300)["response"]
    changed = deepcopy(api_object)
    apply_patch(changed, json.loads(base64.b64decode(response.get("patch", "")) or "[]"))
    return changed


def _with_defaults(value: Any, defaults: Any) -> Any:
    if isinstance(value, list):
        return [_with_defaults(inner, defaults[0]) for inner in value]
    if not isinstance(defaults, dict):
        return value
    return (
        defaults | value | {key: _with_defaults(value[key], defaults[key]) for key in value.keys() & defaults}
    )


class TableControllers:
    """Has the methods of `WatchingClient` that a new workload needs."""

    def __init__(self, api: TableApi, created: str, *, ignores_disruptions: bool = False) -> None:
        self._ignores_disruptions = ignores_disruptions
        self._api = api
        self._created = created
        self.made: list[Any] = []

    def submit(self, *manifests: Any) -> list[Any]:
        """Return the pods, by name."""
        for manifest in manifests:
            self.create(manifest)
        for _ in range(3):  # the workers of a LeaderWorkerSet follow their leader
            for made in self.made:
                if kinds.kind_of(made) in RECONCILERS:
                    RECONCILERS[kinds.kind_of(made)](self, made)
        pods = (made for made in self.made if made["kind"] == "Pod")
        return sorted(pods, key=lambda pod: pod["metadata"]["name"])

    def create(self, manifest: Any) -> None:
        kind = kinds.kind_of(manifest)
        if "spec" not in manifest:  # a ConfigMap or a Secret
            return
        manifest = manifest | {"spec": _with_defaults(manifest["spec"], kinds.DEFAULTS.get(kind, {}))}
        if kind == "Pod":
            manifest = admitted(manifest, path="/")
        elif kind in ("Job", "StatefulSet", *RECONCILERS):
            manifest = admitted(admitted(manifest, path="/") if self._ignores_disruptions else manifest)
        metadata = manifest["metadata"] | {"uid": f"uid-{next(_UIDS)}", "creationTimestamp": self._created}
        made = self._api.add(manifest["apiVersion"], manifest["kind"], spec=manifest["spec"], **metadata)
        made["status"] = {"phase": "Running"} if kind == "Pod" else {}
        self.made.append(made)
        if kind == "Pod":
            made["spec"]["nodeName"] = "n1"
        elif kind in ("Job", "StatefulSet"):
            self._create_pods(made)

    def _create_pods(self, owner: Any) -> None:
        spec = owner["spec"]
        first = spec.get("ordinals", {}).get("start", 0)
        for index in range(first, first + spec.get("completions", spec.get("replicas", 1))):
            pod = child_of(owner, "Pod", f"{owner['metadata']['name']}-{index}", spec["template"])
            if owner["kind"] == "Job":
                add_metadata(pod, "annotations", {INDEX: index})
            elif f"{leaderworkerset.PREFIX}name" in pod["metadata"]["labels"]:
                leaderworkerset.admit(pod)
            else:
                revision = digest(json.dumps(spec["template"]))
                labels = {"apps.kubernetes.io/pod-index": index, "controller-revision-hash": revision}
                add_metadata(pod, "labels", labels)
            self.create(pod)

    def children(self, owner: Any, kind: str) -> dict[str, Any]:
        return {
            made["metadata"]["name"]: made
            for made in self.made
            for reference in made["metadata"].get("ownerReferences", ())
            if (kinds.kind_of(made), reference["uid"]) == (kind, owner["metadata"]["uid"])
        }

    def named(self, kind: str, _namespace: str, name: str) -> Any:
        namesakes = (made for made in self.made if made["metadata"]["name"] == name)
        return next(made for made in namesakes if kinds.kind_of(made) == kind)

    def delete_all(self) -> None:
        for made in self.made:
            self._api.remove(made)
