"""Which processes of a fleet's job may be taken before their ranks have decided on NCCL's variables."""

from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.node.jobs import start_checks
from cw_snapshot.snapshot.gpu.offer import offered
from cw_snapshot.snapshot.preflight.gpu import nccl_findings, offer_findings

_REPORTED = {"connects": True, "release": 23007, "settings": {}, "address": ""}


def findings(environment, *, has_library=True, gpus=1):
    mappings = [SimpleNamespace(name="/opt/libcwnccl.so")] * has_library
    process = SimpleNamespace(mappings=mappings, who="pid 7", member=SimpleNamespace(pid=7))
    return list(offer_findings.findings(process, environment, gpus_in_use=gpus))


@pytest.mark.parametrize(
    ("environment", "has_library", "gpus", "codes"),
    [
        ({"SLURM_NTASKS": "8"}, True, 1, []),
        ({}, True, 8, ["nccl-undecided"]),
        ({"WORLD_SIZE": "1"}, False, 1, []),
        ({"SLURM_STEP_NUM_TASKS": "8"}, True, 1, ["nccl-undecided"]),
        ({"WORLD_SIZE": "2"}, True, 1, ["nccl-undecided"]),
        ({"SLURM_STEP_NUM_TASKS": "8"}, False, 1, ["nccl-no-library"]),
        ({"NCCL_CUMEM_HOST_ENABLE": "1"}, True, 1, ["nccl-undecided"]),
        ({}, False, 2, ["nccl-no-library"]),
    ],
)
def test_only_a_process_that_may_have_peers_is_refused(environment, has_library, gpus, codes):
    assert [finding.code for finding in findings(environment, has_library=has_library, gpus=gpus)] == codes


def test_the_refusal_ends_with_the_trees_first_communicator(monkeypatch):
    monkeypatch.setattr(nccl_findings.nccl_settings, "findings", lambda _: [])
    undecided = findings({"WORLD_SIZE": "2"})
    rank = {"pid": 8, "comms": [], "refusals": [], "verbs": False, **_REPORTED}
    assert nccl_findings.before_teardown(undecided, []) == undecided
    assert nccl_findings.before_teardown(undecided, [rank]) == []


def test_a_restore_does_not_miss_the_offered_variables():
    def codes(environment):
        assignments = [f"{name}={value}" for name, value in environment.items()]
        metadata = {"processes": [{"environment": [*assignments, "LD_PRELOAD=/opt/libcwnccl.so"]}]}
        request = SimpleNamespace(into=None, record={"start": {"findings": [], "strict": False}}, job="job")
        found = start_checks.of_restore(request, metadata, SimpleNamespace(strict_start=False))
        return {finding["code"] for finding in found if finding["code"].startswith("nccl")}

    assert codes({}) == {"nccl", "nccl-environment"}
    assert not codes(offered("host"))


def test_a_rank_that_only_ends_steps_has_not_decided(monkeypatch):
    monkeypatch.setattr(nccl_findings.nccl_settings, "findings", lambda _: [])
    undecided = findings({"WORLD_SIZE": "2"})
    rank = {
        "pid": 8,
        "comms": [],
        "refusals": [],
        "verbs": False,
        **_REPORTED,
        "offer": {"decision": "open", "added": ""},
    }
    assert nccl_findings.before_teardown(undecided, [rank]) == undecided
