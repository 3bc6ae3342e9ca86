"""Which nodes can restore a saved job, and for how long it waits for them."""

import pytest

from cw_snapshot.coordinator.policy.fleet.node_fit import TreeNeeds, kind_name, steering_seconds
from tests.support.node_kinds import kind, needs_from


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        (kind(), kind(uuid="GPU-2", flags="avx2 avx512f"), ""),
        (kind(), kind("A100"), "no H100"),
        (kind(model=""), kind("A100", driver="570.1"), ""),
        (kind(), kind(model=""), ""),  # its driver has not answered
        (kind(flags="avx2 avx512f"), kind(), "cpu-features avx512f"),
        (kind(flags="avx2 rtm erms"), kind(ignored=["rtm"]), ""),
        (kind(criu="4.2"), kind(), "criu-older made by criu 4.2, this is 4.1"),
        (kind(), kind(driver="590.1"), "driver 590.1, not 580.95.05"),
        (kind(driver="570.1"), kind(driver="570.1"), ""),
        (kind(driver="570.1"), kind(driver="570.1", uuid="2"), "driver 570.1 can't restore onto other GPUs"),
    ],
)
def test_why_a_node_is_unfit(old, new, why):
    assert needs_from(old).unfit({"old": old, "new": new}) == ({"new": why} if why else {})


def test_a_node_without_known_gpus_is_no_reason_to_wait():
    assert needs_from(kind()).fitting({"a": kind(), "b": kind(model="")}) == {"a"}


def test_nodes_that_differ_only_in_their_names_are_of_one_kind():
    other = kind(uuid="GPU-2")
    other["platform"] |= {"node": "n2", "kernel": "6.8"}
    assert kind_name(other) == kind_name(kind())


@pytest.mark.parametrize(("folder", "driver"), [("/usr/lib", "580.95.05"), ("/usr/local/cuda/compat", "")])
def test_a_tree_needs_its_own_gpus_and_its_drivers_library(folder, driver):
    gpus = [*kind()["gpus"], *kind("T400", uuid="GPU-2")["gpus"]]
    metadata = {
        "platform": kind()["platform"],
        "gpu": {"gpus": gpus, "bytes": {}},
        "job_gpus": ["GPU-1"],
        "files": [{"path": f"{folder}/libcudart.so.12.8.90"}, {"path": f"{folder}/libcuda.so.580.95.05"}],
    }
    assert TreeNeeds.of(metadata) == TreeNeeds(kind()["platform"], gpus[:1], driver)


@pytest.mark.parametrize(
    ("saved", "may_have_checkpoint", "seconds"),
    [(10, False, 300), (1000, False, 1000), (1e6, False, 3600), (1e6, True, 300)],
)
def test_the_wait_is_bounded_by_the_work_at_stake(saved, may_have_checkpoint, seconds):
    assert steering_seconds(saved, may_have_checkpoint=may_have_checkpoint) == seconds
