"""Which GPU replaces which."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.pairing import SavedGpu, pair_gpus
from cw_snapshot.snapshot.restore.gpu_checks import GpusDifferError, _replacements

GIB = 1 << 30


def here(uuids: str, **free: int) -> list[GpuDevice]:
    """A letter for each GPU; capitals are another model."""
    room = {uuid: free.get(uuid, 80) * GIB for uuid in uuids}
    return [GpuDevice(u, "L4" if u.isupper() else "H100", 80 * GIB, 80 * GIB - n, n) for u, n in room.items()]


def taken(node: str, own: str | None = None, **needed: int) -> dict[str, Any]:
    """Without `own`, as the versions that knew only the node's GPUs wrote it."""
    gpus = [{"uuid": gpu.uuid, "name": gpu.name, "total": gpu.total} for gpu in here(node)]
    sizes = {uuid: needed.get(uuid, 0) * GIB for uuid in own or node}
    return {"gpu": {"gpus": gpus, "bytes": sizes}} | ({"job_gpus": list(own)} if own else {})


def told(metadata: dict[str, Any], now: list[GpuDevice]) -> str:
    return " ".join(old + new for old, new in _replacements(metadata, now).items())


@pytest.mark.parametrize(
    ("metadata", "now", "expected"),
    [
        (taken("abcd", "abcd", a=10, b=70, c=30, d=50), here("wxyz", w=75, y=72), "aw bx cy dz"),
        (taken("abcd", "abcd", a=10), here("dcba"), ""),
        (taken("abcd", "c", c=20), here("a"), "ca"),
        (taken("abcd", "bc", b=20), here("cd"), "bd cc"),
        (taken("abcd", "bc", b=20), here("abcd", a=0, d=0), ""),
        (taken("abcd", "bc", b=20, c=20), here("wxyz", w=50), "bx cy"),
        (taken("abcd", "abcd", a=60), here("wxyz", w=5), "ax bw cy dz"),
        (taken("aB", "aB"), here("Xy"), "ay BX"),
        (taken("abcd", a=10, b=70), here("wxyz"), "aw bx cy dz"),
        (taken("abcd", c=20), here("x"), "cx"),
        (taken("abcd", b=20, d=30), here("xy"), "bx dy"),
        (taken("abcd", c=20), here("cd"), ""),
        (taken("abcd", a=5, c=20), here("c"), ""),
    ],
)
def test_pairs(metadata: dict[str, Any], now: list[GpuDevice], expected: str) -> None:
    assert told(metadata, now) == expected


@pytest.mark.parametrize(
    ("metadata", "now", "evidence"),
    [
        (taken("ab", "a"), [], "may open: none"),
        (taken("ab", "ab", a=5), here("a"), "the job had: H100, H100"),
        (taken("aB", "aB"), here("xy"), "the job had: H100, L4"),
        (taken("ab", "ab", a=50), here("ab", a=10), "a: 51200 MiB are needed"),
        (taken("ab", "ab", a=50, b=50), here("xy", y=10), "y: 51200 MiB are needed"),
        (taken("abcd", c=20), here("xy"), "lists all GPUs of its node; 1 of those GPUs held"),
        (taken("abcd", a=5, c=20), here("x"), "2 of those GPUs held"),
        (taken("ab"), [], "may open: none"),
    ],
)
def test_what_is_refused(metadata: dict[str, Any], now: list[GpuDevice], evidence: str) -> None:
    with pytest.raises(GpusDifferError) as refused:
        _replacements(metadata, now)
    assert evidence in "\n".join(refused.value.evidence)


SOME = st.dictionaries(st.sampled_from("abcdefXY"), st.sampled_from([0, 20, 50, 80]), max_size=5)


@given(SOME, SOME)
@settings(max_examples=300, derandomize=True, deadline=None)
def test_pairs_against_trying_all(needed: dict[str, int], free: dict[str, int]) -> None:
    before = [
        SavedGpu(gpu.uuid, gpu.name, gpu.total, needed[gpu.uuid] * GIB) for gpu in here("".join(needed))
    ]
    possible = [
        chosen
        for chosen in (dict(zip(needed, order, strict=True)) for order in permutations(free, len(needed)))
        if all(a.isupper() == b.isupper() and (a == b or a not in free) for a, b in chosen.items())
    ]
    found = pair_gpus(before, here("".join(free), **free))
    if not possible:
        assert found is None
        return
    assert (found == {}) == (needed.keys() <= free.keys())
    found = found or {uuid: uuid for uuid in needed}
    assert found in possible
    roomy = [one for one in possible if all(a == b or needed[a] <= free[b] for a, b in one.items())]
    assert found in roomy or not roomy
    if len(needed) == len(free) and possible[0] in roomy:  # permutations come in order
        assert found == possible[0]
