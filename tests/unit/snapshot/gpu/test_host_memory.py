"""How the reservations of several trees add up."""

import os
from dataclasses import replace

from cw_snapshot.coordinator.operations.on_nodes.planned_copies import add_up_copies
from cw_snapshot.snapshot.gpu import arenas, host_memory
from cw_snapshot.snapshot.gpu.host_memory import HostMemoryReservation, tightest_fit
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup

GIB = 1 << 30
MACHINE = MemoryGroup("the machine", 1000 * GIB, 0, 0, 0, kills_all=False)
JOB = MemoryGroup("job", 200 * GIB, 0, 0, 0, kills_all=False)


def own(gpu, gib, *places):
    return HostMemoryReservation([*places, MACHINE.place], {gpu: gib * GIB}, {})


def test_the_tasks_of_a_job_share_its_limit():
    tasks = [own(str(gpu), 70, "job") for gpu in range(3)]
    assert tightest_fit(tasks[:2], [JOB, MACHINE]).fits
    fit = tightest_fit(tasks, [JOB, MACHINE])
    assert (fit.fits, fit.place, fit.trees) == (False, "job", 3)


def test_other_jobs_count_only_on_the_machine():
    assert tightest_fit([own("0", 70, "job"), own("1", 800, "other")], [JOB, MACHINE]).fits
    fit = tightest_fit([own("0", 70, "job"), own("1", 950, "other")], [JOB, MACHINE])
    assert (fit.fits, fit.place) == (False, MACHINE.place)


def test_tasks_on_one_gpu_add_up_unless_each_has_counted_all_of_it():
    assert not tightest_fit([own("0", 70, "job")] * 3, [JOB]).fits
    assert tightest_fit([HostMemoryReservation(["job"], {}, {"0": 70 * GIB, "1": 70 * GIB})] * 8, [JOB]).fits


def test_what_has_arrived_counts_only_in_the_usage():
    half_full = replace(JOB, usage=JOB.usage + 60 * GIB)
    under_way = replace(own("0", 70, "job"), arrived_bytes=60 * GIB)
    assert tightest_fit([under_way, own("1", 70, "job")], [half_full]).fits
    assert not tightest_fit([own("0", 70, "job"), own("1", 70, "job")], [half_full]).fits
    # A process that has grown by more than its copy makes no room for the others.
    grown = replace(own("0", 1, "job"), arrived_bytes=500 * GIB)
    assert not tightest_fit([grown, own("1", 300, "job")], [JOB]).fits


def test_a_plan_adds_up_the_trees_of_each_machine():
    def plan(boot, gpu):
        copy = {"boot": boot, "available": {"job": 100}, "own_bytes": {gpu: 60}, "whole_bytes": {}}
        findings = [{"code": "gpu-memory-fits"}, {"code": "other"}]
        return {"findings": findings, "planned_copy": copy | {"arenas": False}}

    older = {"findings": [{"code": "gpu-memory-fits"}]}
    plans = add_up_copies({"a": plan("n1", "0"), "b": plan("n1", "1"), "c": plan("n2", "2"), "d": older})
    assert {tree: [finding["code"] for finding in plan["findings"]] for tree, plan in plans.items()} == {
        "a": ["gpu-host-memory", "other"],
        "b": ["gpu-host-memory", "other"],
        "c": ["gpu-memory-fits", "other"],
        "d": ["gpu-memory-fits"],
    }
    assert all(plan.keys() == {"findings"} for plan in plans.values())


def test_an_arena_has_arrived_as_far_as_it_is_pinned(tmp_path):
    arena = arenas.create(os.getpid(), "0", 8 << 20)
    assert host_memory._arrived_bytes(tmp_path) == 0
    host_memory.note_copy(tmp_path, fds=[arena.fd])
    assert host_memory._arrived_bytes(tmp_path) == 0
    os.posix_fallocate(arena.fd, 0, 2 << 20)
    assert host_memory._arrived_bytes(tmp_path) == 2 << 20
    arenas.close([arena])
