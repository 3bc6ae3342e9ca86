"""A job's tuning in allocations that this machine does not have."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.process.attributes.fitting import fit
from cw_snapshot.snapshot.process.attributes.numa_policies import BIND
from cw_snapshot.snapshot.process.attributes.records import (
    CpuAllocation,
    NumaPolicy,
    PolicyRange,
    ProcessTuning,
    ThreadTuning,
    Tuning,
)


def machine(cpus: Iterable[int], nodes: tuple[int, ...] = (0, 1), per_node: int = 8) -> CpuAllocation:
    ordered = tuple(sorted(cpus))
    return CpuAllocation(ordered, tuple(cpu // per_node for cpu in ordered), nodes)


def job(old: CpuAllocation, *threads: ThreadTuning) -> Tuning:
    return Tuning(old, (ProcessTuning(2, threads),))


@settings(derandomize=True, deadline=None)
@given(st.data(), *2 * [st.sets(st.integers(0, 15), min_size=1)])
def test_pinned_threads_never_escape_or_share_a_cpu(
    data: st.DataObject, old: set[int], new: set[int]
) -> None:
    used = sorted(data.draw(st.sets(st.sampled_from(sorted(old)), min_size=1)))
    (process,), found = fit(job(machine(old), *(ThreadTuning((9,), (cpu,)) for cpu in used)), machine(new))
    now = [cpu for one in process.threads for cpu in one.cpus or ()]
    if len(used) > len(new):
        assert (now, [finding.code for finding in found]) == ([], ["cpu-affinity"])
    else:
        assert (len(set(now) & new), found) == (len(used), [])
        assert now == used or not old <= new


@pytest.mark.parametrize(
    ("old", "nodes", "new", "expected"),
    [
        (machine(range(16)), (1,), machine(range(16)), (1,)),
        (machine(range(8, 12)), (1,), machine(range(16)), (1,)),
        (machine(range(8, 12)), (1,), machine(range(4)), (0,)),  # it follows the CPUs
        (machine(range(8, 12)), (0, 1), machine(range(4), (0, 1, 2)), (0, 1, 2)),
        (machine(range(8), (0,)), (0,), machine(range(8, 16)), (1,)),
        (machine(range(8), (0,)), (0,), machine(range(16)), (0, 1)),
        (machine(range(16)), (1,), machine(range(16), (0,), 16), None),
        (machine(range(16)), (1,), machine(range(16), (0, 1, 2, 3), 4), None),  # node 1 is half as large
        (machine(range(8, 12)), (1,), machine(range(4), (1,)), None),
    ],
)
def test_policies(
    old: CpuAllocation, nodes: tuple[int, ...], new: CpuAllocation, expected: tuple[int, ...]
) -> None:
    policy = NumaPolicy(BIND, nodes)
    tuning = Tuning(
        old, (ProcessTuning(2, (ThreadTuning((2,), policy=policy),), (PolicyRange(0, 4096, policy),)),)
    )
    assert Tuning.from_json(tuning.to_json()) == tuning
    (process,), found = fit(tuning, new)
    wanted = expected and NumaPolicy(BIND, expected)
    assert process.threads[0].policy == wanted
    assert [one.policy for one in process.ranges] == ([wanted] if wanted else [])
    assert [finding.code for finding in found] == ([] if wanted else ["numa-policy"])


def test_a_snapshot_can_not_ask_for_real_time_io() -> None:
    here = machine(range(2))
    (process,), found = fit(job(here, ThreadTuning((2,), io_priority=1 << 13)), here)
    assert (process.threads[0].io_priority, [finding.code for finding in found]) == (None, ["io-priority"])


def test_sve_matters_only_to_policies() -> None:
    here = machine(range(2))
    assert fit(job(here, ThreadTuning((2,), (1,))), here, sve=True)[1] == []
    assert (
        fit(job(here, ThreadTuning((2,), policy=NumaPolicy(4))), here, sve=True)[1][0].code
        == "numa-policy-sve"
    )
