"""Which pages are a family's: pure decisions on page frames."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel.pagemap import addresses_of, runs_of
from cw_snapshot.snapshot.memory.families import (
    MIN_SHARED_PAGES,
    ForkFamily,
    TaskPages,
    candidate_runs,
    find_families,
    read_frames,
)

PAGE = 4096
N = MIN_SHARED_PAGES


def task(frames: dict[int, int]) -> TaskPages:
    """Frames by page number."""
    pages = sorted(frames)
    return TaskPages(np.array(pages, np.uint64) * PAGE, np.array([frames[p] for p in pages], np.uint64))


def numbers(family: ForkFamily, member: int) -> set[int]:
    return {int(a) // PAGE for a in family.members[member]}


def alike(count: int, first_frame: int = 1000) -> dict[int, int]:
    return {page: first_frame + page for page in range(1, count + 1)}


def test_parent_and_child() -> None:
    parent = alike(N + 10)
    child = {**parent, 3: 7, 5000: 8}
    del child[4]
    (family,) = find_families({1: task(parent), 2: task(child)}, {2: 1})
    assert family.root == 1
    both = set(parent) - {3, 4}
    assert numbers(family, 1) == numbers(family, 2) == both
    assert set(family.origins.tolist()) == {1}


def test_few_pages_make_no_family() -> None:
    parent = alike(N - 1)
    assert find_families({1: task(parent), 2: task(parent)}, {2: 1}) == []


def test_same_frames_elsewhere_are_no_family() -> None:
    parent = alike(N)
    moved = {page + 1: frame for page, frame in parent.items()}
    assert find_families({1: task(parent), 2: task(moved)}, {2: 1}) == []


def test_strangers_and_siblings_are_no_family() -> None:
    """criu can only share along the tree."""
    same = alike(N)
    assert find_families({1: task({}), 2: task(same), 3: task(same)}, {2: 1, 3: 1}) == []
    assert find_families({2: task(same), 3: task(same)}, {2: 1, 3: 1}) == []


def test_unknown_frames_are_never_shared() -> None:
    swapped = dict.fromkeys(range(2 * N), 0)
    assert find_families({1: task(swapped), 2: task(swapped)}, {2: 1}) == []


def test_what_the_grandchild_has_from_its_parent() -> None:
    """The child's own pages that the grandchild shares belong to the family too."""
    parent = alike(N)
    child = {**parent, **alike(2 * N, 9000)}
    child = {**child, **parent, N + 5: 77}
    (family,) = find_families({1: task(parent), 2: task(child), 3: task(child)}, {2: 1, 3: 2})
    assert numbers(family, 1) == set(parent)
    assert numbers(family, 2) == numbers(family, 3) == set(child)
    origin = dict(zip((family.addresses // PAGE).tolist(), family.origins.tolist(), strict=True))
    assert origin[1] == 1
    assert origin[N + 5] == 2


def test_branches_that_differ() -> None:
    """One content for an address: that of the most members; the others keep theirs."""
    root = alike(N)
    left = {**root, **{1000 + p: 1 + p for p in range(N)}}
    right = {**root, **{1000 + p: 5000 + p for p in range(N)}}
    found = find_families(
        {1: task(root), 2: task(left), 3: task(right), 4: task(right), 5: task(right), 6: task(left)},
        {2: 1, 3: 1, 4: 3, 5: 3, 6: 2},
    )
    (family,) = found
    assert numbers(family, 3) == numbers(family, 4) == numbers(family, 5) == set(right)
    assert numbers(family, 2) == numbers(family, 6) == set(root)


def test_two_families() -> None:
    a, b = alike(N), alike(N, 70000)
    found = find_families(
        {1: task({}), 2: task(a), 3: task(b), 4: task(a), 5: task(b)}, {2: 1, 3: 1, 4: 2, 5: 3}
    )
    assert [(f.root, sorted(f.members)) for f in found] == [(2, [2, 4]), (3, [3, 5])]


class Kernel:
    """Tasks' frames by page number, which change before certain readings.

    :param moves: for the number of a reading, the new frame of each old one; 0 while a page is on its way.
    """

    def __init__(self, frames: dict[int, dict[int, int]], moves: dict[int, dict[int, int]]) -> None:
        self.frames, self.moves, self.pages_read = frames, moves, []
        self._now = {frame: frame for mine in frames.values() for frame in mine.values()}

    def read(self, pid, runs):
        self._now |= self.moves.get(len(self.pages_read), {})
        pages = (addresses_of(runs) // PAGE).tolist()
        self.pages_read.append(len(pages))
        return np.array([self._now[self.frames[pid][page]] for page in pages], np.uint64)

    def families(self, parents: dict[int, int]) -> list[ForkFamily]:
        runs = {pid: runs_of(task(mine).addresses) for pid, mine in self.frames.items()}
        return find_families(read_frames(candidate_runs(runs, parents), self.read), parents)


@pytest.mark.parametrize("own", [1000, 10000])
def test_memory_that_no_relative_has_is_not_looked_at(own: int) -> None:
    """A launcher, a rank with much memory of its own, and the rank's data loader."""
    large = {page: page for page in range(10**6, 10**6 + own)}
    kernel = Kernel({1: {0: 5}, 2: {**alike(N), **large}, 3: {**alike(N), 5000: 6}}, {})
    (family,) = kernel.families({2: 1, 3: 2})
    assert (family.root, len(family.addresses), sum(kernel.pages_read)) == (2, N, 4 * N)


def test_looks_that_disagree() -> None:
    """The parent's page moves away, and the child's own page moves into its frame."""
    kernel = Kernel({1: {**alike(N), 500: 7}, 2: {**alike(N), 500: 8}}, {1: {7: 9, 8: 7}})
    (family,) = kernel.families({2: 1})
    assert numbers(family, 1) == numbers(family, 2) == set(alike(N))


@pytest.mark.parametrize("on_its_way", [0, 1, 9])
@pytest.mark.parametrize("reading", range(6))
def test_pages_that_the_kernel_moves_stay_shared(reading: int, on_its_way: int) -> None:
    moved = [alike(N)[page] for page in (1, 2, 40)]
    moves = {reading: dict.fromkeys(moved, 0)} | {reading + on_its_way: {f: f + 5000 for f in moved}}
    kernel = Kernel({1: alike(2 * N), 2: alike(2 * N), 3: alike(N + 1)}, moves)
    (family,) = kernel.families({2: 1, 3: 1})
    assert {pid: numbers(family, pid) for pid in family.members} == {
        pid: set(mine) for pid, mine in kernel.frames.items()
    }
    assert set(kernel.pages_read[6:]) <= {len(moved)}, "only these are read again"


@pytest.mark.parametrize(("swapped", "looks"), [(1, 6), (5000, 2)])
def test_pages_in_swap_are_given_up(swapped: int, looks: int) -> None:
    pages = {**alike(N), **dict.fromkeys(range(500, 500 + swapped), 0)}
    kernel = Kernel({1: pages, 2: pages, 3: {}}, {})
    (family,) = kernel.families({2: 1, 3: 1})
    assert numbers(family, 2) == set(alike(N))
    assert len(kernel.pages_read) == 2 * 2 * looks


@st.composite
def forests(draw: st.DrawFn) -> tuple[dict[int, dict[int, int]], dict[int, int]]:
    """Processes that forked, wrote, mapped and unmapped."""
    frames: dict[int, dict[int, int]] = {1: alike(N + 40)}
    parents: dict[int, int] = {}
    fresh = 100_000
    for pid in range(2, draw(st.integers(2, 6)) + 1):
        parent = draw(st.integers(1, pid - 1))
        parents[pid] = parent
        frames[pid] = dict(frames[parent])
        for someone in (pid, parent):
            for page in draw(st.lists(st.integers(1, N + 60), max_size=12)):
                fresh += 1
                if draw(st.booleans()):
                    frames[someone][page] = fresh
                else:
                    frames[someone].pop(page, None)
    return frames, parents


@given(forests())
def test_the_family_s_page_is_the_member_s_page(
    forest: tuple[dict[int, dict[int, int]], dict[int, int]],
) -> None:
    frames, parents = forest
    for family in find_families({pid: task(f) for pid, f in frames.items()}, parents):
        pages = (family.addresses // PAGE).tolist()
        assert pages == sorted(set(pages))
        content = {p: frames[o][p] for p, o in zip(pages, family.origins.tolist(), strict=True)}
        listed: list[int] = []
        for member in family.members:
            for page in numbers(family, member):
                assert frames[member][page] == content[page]
                listed.append(page)
        assert all(listed.count(page) >= 2 for page in content), "each is shared by somebody"
        rebuilt = [
            (origin, start + at) for origin, start, size in family.pieces() for at in range(0, size, PAGE)
        ]
        assert rebuilt == list(zip(family.origins.tolist(), family.addresses.tolist(), strict=True))


@pytest.mark.parametrize("runs", [[], [(4096, 4096)], [(4096, 8192), (40960, 4096), (81920, 12288)]])
def test_runs_and_addresses(runs: list[tuple[int, int]]) -> None:
    addresses = addresses_of(runs)
    assert len(addresses) == sum(size for _, size in runs) // PAGE
    assert runs_of(addresses) == runs
