"""Turns the probes of a training container into commands of cw-standby (native/standby/probe.h). Pure.

cw-standby runs the original, and reports success while we keep the job from answering.
deploy/kubernetes/templates/_probes.tpl says the same in CEL, and a test compares the two.
"""

from __future__ import annotations

import re
from typing import Any

_PROBES = ("livenessProbe", "readinessProbe", "startupProbe")
_HANDLERS = ("exec", "httpGet", "tcpSocket")
_ADDRESS = {"name": "CW_PROBE_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
_SPARE_SECONDS = 10
"""Is added to the kubelet's timeout, for starting cw-standby and for its wait. That keeps the original's."""
_USES_PIDS = re.compile(r"\.pid\b|\bkill\b|/proc/", re.ASCII)


def has_probes(container: Any) -> bool:
    return any(name in container for name in _PROBES)


def unsupported(container: Any) -> str:
    """Return which of a container's probes cw-standby can't run as the kubelet does, and why; or ""."""
    for name in _PROBES:
        obstacle = _obstacle(container[name], container) if name in container else ""
        if obstacle:
            return f"{name} {obstacle}"
    return ""


def _obstacle(probe: Any, container: Any) -> str:
    if "exec" in probe:
        # A restored job has a pid namespace of its own, so a pid that it has noted means nothing to a probe.
        return "uses a pid" if any(map(_USES_PIDS.search, probe["exec"].get("command", ()))) else ""
    target = _target(probe)
    if not target:
        return "is no exec, httpGet or tcpSocket"
    if target.get("scheme", "HTTP") != "HTTP":
        return "uses HTTPS"
    if target.get("host"):
        return "names a host"
    if _port(target, container) is None:
        return "names an unknown port"
    # The kubelet expands variables in a command, and encodes a path.
    if re.search(r"[^!%-~]", target.get("path", "")) or any("$" in header for header in _headers(target)):
        return "has a special character in its path or headers"
    return ""


def _target(probe: Any) -> Any:
    return probe.get("httpGet") or probe.get("tcpSocket")


def _port(target: Any, container: Any) -> int | None:
    port: int | str = target["port"]
    if isinstance(port, int):
        return port
    numbers = (entry["containerPort"] for entry in container.get("ports", ()) if entry.get("name") == port)
    return next(numbers, None)


def _headers(target: Any) -> list[str]:
    return [f"{header['name']}: {header['value']}" for header in target.get("httpHeaders", ())]


def changed_fields(container: Any, standby: str) -> dict[str, Any]:
    """Return the new values of a container's fields. None of its probes may be :func:`unsupported`."""
    names = [name for name in _PROBES if name in container]
    fields: dict[str, Any] = {}
    for name in names:
        probe = container[name]
        timeout = probe.get("timeoutSeconds", 1)
        startup = _startup_seconds(container) if name == "livenessProbe" else 0
        failures = 0 if name == "readinessProbe" else probe.get("failureThreshold", 3)
        command = [standby, "--probe", *map(str, (timeout, startup, failures)), *_original(probe, container)]
        settings = {key: value for key, value in probe.items() if key not in _HANDLERS}
        fields[name] = settings | {"exec": {"command": command}, "timeoutSeconds": timeout + _SPARE_SECONDS}
    if any(_target(container[name]) for name in names):
        fields["env"] = [*container.get("env", ()), _ADDRESS]
    return fields


def _original(probe: Any, container: Any) -> list[str]:
    if "exec" in probe:
        return ["exec", *probe["exec"].get("command", ())]
    target = _target(probe)
    port = str(_port(target, container))
    if "tcpSocket" in probe:
        return ["tcp", port]
    return ["http", port, target.get("path", "/"), *_headers(target)]


def _startup_seconds(container: Any) -> int:
    """Return for how long the kubelet may spare a new container its liveness probe.

    A job that begins late needs that time again, since its startup probe has succeeded while it waited.
    """
    seconds: int = container["livenessProbe"].get("initialDelaySeconds", 0)
    startup = container.get("startupProbe")
    if startup:
        seconds += startup.get("initialDelaySeconds", 0)
        seconds += startup.get("periodSeconds", 10) * startup.get("failureThreshold", 3)
    return seconds
