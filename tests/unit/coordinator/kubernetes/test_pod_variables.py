"""A run starts from the top if its new pods have other values from ConfigMaps and Secrets."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures

_RANK = {"name": "RANK", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}
_WHOLE = {"envFrom": [{"configMapRef": {"name": "settings"}}], "env": [_RANK]}
_SINGLE = {"env": [{"name": "RATE", "valueFrom": {"secretKeyRef": {"name": "settings", "key": "rate"}}}]}
_FIRST = {"RATE": "0.1", "RANK": "a", "HOSTNAME": "a", "NVIDIA_VISIBLE_DEVICES": "GPU-1", "OUT": "2030-01-02"}
_MOVED = {"RANK": "c", "HOSTNAME": "c", "NVIDIA_VISIBLE_DEVICES": "GPU-2", "OUT": "2030-01-03"}
_NEW_SERVICE = {"WEB_SERVICE_HOST": "10.0.0.1", "WEB_PORT_80_TCP_PROTO": "tcp"}


def ask(run, name, rank, environment):
    run.create(name, rank)
    run.asking[name] = replace(run.asking[name], environment=environment)
    run.ask(name)


@pytest.mark.parametrize(
    ("sources", "changes", "counts"),
    [
        (_WHOLE, _MOVED | _NEW_SERVICE, False),
        (_WHOLE, {"RATE": "0.2"}, True),
        (_WHOLE, {"REPORT_TO": "none"}, True),
        (_SINGLE, {"RATE": "0.2"}, True),
        (_SINGLE, {"OF_A_PLUGIN": "2"}, False),
        ({}, {"RATE": "0.2"}, False),
    ],
)
def test_only_values_from_the_owners_objects_count(run, sources, changes, counts):
    run.job["spec"]["template"]["spec"]["containers"][0] |= sources
    ask(run, "a", 0, _FIRST)
    run.agent_notes(state="adopted", has_snapshot=True)
    ask(run, "c", 0, _FIRST | changes)
    assert run.record.generation.has_other_variables is counts
    assert not run.record.anew(run.now).generation.has_other_variables

    ask(run, "d", 0, _FIRST)
    assert not run.record.generation.has_other_variables, "its owner has undone the change"
