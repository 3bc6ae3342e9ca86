"""The objects that the Helm chart makes."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import yaml

from tests.support.kubernetes.cluster import CHECKOUT, PROGRAMS

DEPLOY = CHECKOUT / "deploy/kubernetes"


def manifests(*templates: str, **values: object) -> str:
    """Return what `helm template` prints for these files of `templates/`, or else for all."""
    only = [f"--show-only=templates/{name}" for name in templates]
    words = [PROGRAMS / "helm", "template", DEPLOY, "--values=-", *only]
    return subprocess.check_output(words, input=json.dumps(values), text=True)


def objects(*templates: str, **values: object) -> list[Any]:
    return list(filter(None, yaml.safe_load_all(manifests(*templates, **values))))


def healing_rights() -> str:
    return manifests("healing.yaml", healing=True)
