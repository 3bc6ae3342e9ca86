"""What `--gpu` chooses, what such a job needs of other nodes, and the warnings about other combinations."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from cw_snapshot.coordinator.config.settings import Settings, SettingsError, load_settings
from cw_snapshot.coordinator.node.gpu import choice, combinations
from cw_snapshot.coordinator.node.gpu.nvlink_domains import NvlinkDomainSplitError, require_shared_again
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import RunningJob, assign_rules
from cw_snapshot.coordinator.protocol.messages.mirror import with_mirror
from cw_snapshot.snapshot.restore.gpu_checks import check_pci_addresses
from tests.support.gpu_verdicts import verdict

KEEP = "keep-communicators"
STEPS = "between-steps"


def node(*verdicts) -> dict:
    return {"verdicts": list(verdicts), "why_none": "" if verdicts else "has none"}


def choose(*nodes, labels=None, **settings) -> dict[str, str]:
    named = {f"n{number}": each for number, each in enumerate(nodes, 1)}
    return {**(labels or {}), **choice.choose(labels or {}, named, len(nodes), Settings(**settings))}


ALL = node(verdict())
ALONE = node(verdict(without=["keep-across-nodes", "keep-with-custom-storage"]))


@pytest.mark.parametrize(
    ("nodes", "options", "on", "why"),
    [
        ([ALL, ALL], {}, {KEEP, STEPS}, "has passed that, if the job has NCCL 2.29.7"),
        ([ALL, node()], {}, set(), "n2 has none"),
        ([ALONE], {}, {KEEP, STEPS}, "has passed"),
        ([ALL, ALONE], {}, {STEPS}, "n2 has a verdict in which `a step` has failed"),
        ([ALONE], {"gpu_custom_storage": True}, {STEPS}, "`a step` has failed"),
        ([node(verdict(without=[STEPS]))], {}, {KEEP}, "`a step` has failed"),
        ([ALL, node(verdict(nccl="2.30.7"))], {}, set(), "different versions of NCCL"),
        ([ALL], {"gpu_features": ()}, set(), "gpu_features"),
        ([node()], {"gpu_features": (STEPS,)}, {STEPS}, "gpu_features"),
        ([node()], {"gpu_features": (), "labels": {KEEP: "on"}}, {KEEP}, "option or label"),
        ([ALL], {"labels": {KEEP: "off"}}, {STEPS}, "option or label"),
    ],
)
def test_what_is_chosen_and_why(nodes, options, on, why) -> None:
    labels = choose(*nodes, **options)
    assert {name for name, value in labels.items() if value == "on"} == on
    assert why in " ".join(choice.describe("job", labels))
    assert choice.to_json(labels)["keep_communicators"]["on"] == (KEEP in on)
    assert ("CWSNAP_NCCL_KEEP" in choice.job_variables("job", 0, {}, labels)) == (KEEP in on)
    assert choice.as_gpu_job(labels) == labels


def test_a_spare_needs_what_the_choice_rests_on() -> None:
    checked = choice.checked_abilities(choose(ALL, ALL))
    assert not choice.why_unfit(checked, node(verdict(nccl="2.30.7"), verdict()))
    assert choice.why_unfit(checked, node()) == "has none"
    assert "has failed" in choice.why_unfit(checked, ALONE)
    assert "for NCCL 2.29.7" in choice.why_unfit(checked, node(verdict(nccl="2.30.7")))
    assert not choice.checked_abilities(choose(node(), labels={KEEP: "on"})), "a released option needs none"


@pytest.mark.parametrize(
    ("text", "features"),
    [("auto", None), ("", None), (" None", ()), ("between_steps, keep-communicators", (STEPS, KEEP))],
)
def test_the_setting_reaches_child_commands(text, features) -> None:
    settings = load_settings({"CW_SNAPSHOT_GPU_FEATURES": text}, {})
    assert settings.gpu_features == load_settings(settings.to_environment(), {}).gpu_features == features
    with pytest.raises(SettingsError):
        load_settings({"CW_SNAPSHOT_GPU_FEATURES": f"{text},fast"}, {})


def test_a_policy_learns_from_the_job_that_it_has_gpus() -> None:
    policy = {"name": "all", "selector": {"job_id": "*"}, "schedule": {"every": "1h"}}
    document = PolicyDocument.model_validate({"version": 1, "policies": [policy]})
    jobs = [RunningJob("with", 0, 0, choose(node())), RunningJob("without", 0, 0, {"gpu": "a100"})]
    assert {job: rules.gpu for job, rules in assign_rules(document, jobs).items()} == {
        "with": True,
        "without": False,
    }


@pytest.mark.parametrize(
    ("before", "nodes", "after", "is_split"),
    [
        ("a,a,b", "123", "c,c,c", False),
        ("a,b,", "123", ",,", False),
        ("a,a", "11", ",", False),
        ("a,b,a", "123", "c,c,d", True),
        ("a,a", "12", ",", True),
    ],
)
def test_nvlink_domains(before, nodes, after, is_split) -> None:
    with pytest.raises(NvlinkDomainSplitError) if is_split else nullcontext():
        require_shared_again(before.split(","), nodes, after.split(","))


@pytest.mark.parametrize(
    ("had", "here", "warns"),
    [("10:00", {"new": "10:00"}, False), ("10:00", {"new": "11:00"}, True), ("", {}, True)],
)
def test_other_pci_addresses(had, here, warns) -> None:
    metadata = {"job_gpus": ["old"], "pci_addresses": [had]}
    assert bool(check_pci_addresses(metadata, {"old": "new"}, here)) == warns
    assert not check_pci_addresses(metadata, {"old": "old"}, here)


def rank(release=22907, sizes=(4,)) -> dict:
    return {
        "release": release,
        "keep": {"obstacle": ""},
        "refusals": [],
        "comms": [{"size": n} for n in sizes],
    }


SAME_STEP = {"same-step": "on"}


@pytest.mark.parametrize(
    ("labels", "facts", "evidence"),
    [
        ({}, {"ranks": [rank(sizes=(4, 2))], "uses_rdma": True, "in_container": True}, ""),
        ({}, {"ranks": [rank(23207)]}, "kept communicators with NCCL 2.32.7"),
        (choose(node(verdict(nccl="2.32.7"))), {"ranks": [rank(23207)]}, ""),
        (SAME_STEP, {"ranks": [rank()]}, ""),
        (SAME_STEP, {"uses_rdma": True}, "--same-step with RDMA"),
        (SAME_STEP, {"ranks": [rank(sizes=(4, 2))]}, "tensor parallelism"),
        (with_mirror(SAME_STEP, 1 << 30), {"ranks": [rank()], "in_container": True}, "--mirror with GPUs in"),
        (with_mirror(SAME_STEP, 2 << 30), {"gpu_bytes": 1 << 30, "host_bytes": 4 << 30}, ""),
        (with_mirror(SAME_STEP, 2 << 30), {"gpu_bytes": 3 << 30, "host_bytes": 4 << 30}, "may use 2048 MiB"),
    ],
)
def test_warnings(labels, facts, evidence) -> None:
    warnings = combinations.findings(combinations.GpuTreeFacts(labels, **facts))
    assert [evidence in warning.evidence for warning in warnings] == [True] * bool(evidence)
