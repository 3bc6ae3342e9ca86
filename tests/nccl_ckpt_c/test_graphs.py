"""A launch counts as the NCCL calls that were captured in it, and a take and a capture never overlap."""

from __future__ import annotations

import re
import time

import pytest

from cw_snapshot.snapshot.gpu.nccl.control import GRAPHS
from tests.nccl_ckpt_c.conftest import LONG_MS, SOURCES, Rank, Start, step, take, until, up
from tests.support import real_nccl

PRELUDE = """
from ctypes import CFUNCTYPE, c_uint64
def by_name(name): return cuda[name]
def linked(name): return ctypes.CDLL(None)[name]
def by_driver(name, version=None):
    first = {"cuStreamBeginCapture": 10000, "cuGraphAddNode": 12020, "cuGraphExecUpdate": 11080}
    version = version or first.get(name, 13030 if name == "cuGraphAddNode_v2" else 13050)
    plain, flags = name.partition("_")[0].encode(), 2 * name.endswith("ptsz")
    assert not cuda.cuGetProcAddress_v2(plain, byref(to := c_void_p()), version, flags, None)
    found = CFUNCTYPE(c_int)(to.value)
    found.argtypes = None
    return found
find = by_name
def tried(name, *arguments):
    return find("cu" + name)(*[c_uint64(one) if isinstance(one, int) else one for one in arguments])
def cu(name, *arguments): assert not tried(name, *arguments), name
def made(name, *arguments):
    cu(name, byref(to := c_uint64()), *arguments)
    return to.value
def number(name): return c_int.in_dll(cuda, "hollow_" + name)
def failed(name, *arguments):
    number("error").value = 1
    assert tried(name, *arguments) == 1
captures = (c_uint64 * 16).in_dll(cuda, "hollow_captures")
invalidated = (c_int * 16).in_dll(cuda, "hollow_invalidated")
def begin(stream=5): cu("StreamBeginCapture_v2", stream, 7)
def end(stream=5, name="StreamEndCapture"):
    cu(name, stream, byref(to := c_uint64()))
    return to.value
def sums(count, stream=5):
    for _ in range(count): assert not reduce(a, stream=stream)
def graph(count):
    begin()
    sums(count)
    return end()
def executable(graph): return made("GraphInstantiateWithFlags", graph, 0)
def run(graph): cu("GraphLaunch", executable(graph), 3)
def node(kind, child=0, moved=0): return struct.pack("i12xQi228x", kind, child, moved)
def empty(): return made("GraphCreate", 0)
a = init(size=4)
"""
NESTED = f"{GRAPHS}'s conditional node, or added inside its child node"
FROM_DEVICE = f"{GRAPHS} that the GPU can launch"
EDITED = f"{GRAPHS} with edited, disabled or removed nodes"
UNSEEN = f"{GRAPHS} whose capture or instantiation was not seen"
ILLEGAL_STATE = 401
WAYS = [
    ("run(graph(2))", 2),
    ("executable(graph(2))", 0),
    ("e = executable(g := graph(2)); cu('GraphDestroy', g); [cu('GraphLaunch', e, 0) for _ in 'abc']", 6),
    ("cu('StreamBeginCapture', 5); sums(1); run(end())", 1),
    ("begin(); captures[6] = captures[5]; sums(1); sums(2, stream=6); run(end())", 3),
    ("begin(); begin(6); sums(1); sums(2, stream=6); end(); run(end(6))", 2),
    ("cu('GraphLaunch_ptsz', executable(graph(2)), 0)", 2),
    ("cu('GraphLaunch', made('GraphInstantiate_v2', graph(2), 0, 0, 7), 3)", 2),
    ("cu('GraphLaunch', made('GraphInstantiateWithParams', graph(2), word(2)), 3)", 2),
    ("c = made('GraphClone', g := graph(2)); cu('GraphDestroy', g); run(c)", 2),
    ("g = graph(1); c = graph(2); [made('GraphAddChildGraphNode', g, 0, 0, c) for _ in 'ab']; run(g)", 5),
    ("made('GraphAddNode', g := empty(), 0, 7, node(4, graph(2))); run(g)", 2),
    ("made('GraphAddNode_v2', g := empty(), 0, 0, 7, node(4, graph(2))); run(g)", 2),
    ("made('GraphAddNode_v3', g := empty(), 0, 0, 7, node(4, graph(2), moved=1)); run(g)", 2),
    ("made('GraphAddNode_v3', g := graph(1), 0, 0, 7, node(0, graph(2))); run(g)", 1),
    ("cu('StreamBeginCaptureToGraph', 5, graph(1), 0, 0, 0, 7); sums(2); run(end())", 3),
    ("cu('StreamBeginRecaptureToGraph', 5, 0, graph(3), 0, 7); sums(2); run(end())", 2),
    ("e = executable(graph(2)); begin(); cu('GraphLaunch', e, 5); sums(1); run(g := end()); run(g)", 6),
    (
        "e = executable(graph(2)); cu('StreamBeginCapture_v2_ptsz', 0, 7); cu('GraphLaunch_ptsz', e, 0); "
        "run(g := end(0, 'StreamEndCapture_ptsz')); run(g); run(g)",
        6,
    ),
    ("cu('GraphExecUpdate_v2', e := executable(graph(1)), graph(3), 7); cu('GraphLaunch', e, 3)", 3),
    ("cu('GraphExecUpdate', e := executable(graph(0)), graph(3), 0, 7); cu('GraphLaunch', e, 3)", 3),
    ("failed('GraphExecUpdate_v2', e := executable(graph(1)), graph(3), 7); cu('GraphLaunch', e, 3)", 1),
    ("failed('GraphLaunch', executable(graph(2)), 3)", 0),
    ("failed('GraphExecDestroy', e := executable(graph(2))); cu('GraphLaunch', e, 3)", 2),
    ("failed('GraphDestroy', g := graph(2)); run(g)", 2),
    ("begin(); sums(1); failed('StreamEndCapture', 5, word(0)); sums(1); run(end())", 2),
    ("begin(); sums(1); call('GroupStart'); sums(2); call('GroupSimulateEnd', None); run(end())", 1),
    ("begin(); call('GroupStart'); sums(2); cu('GraphDestroy', end()); call('GroupSimulateEnd', None)", 0),
    # What would refuse, if it could touch NCCL's nodes.
    ("cu('GraphDestroyNode', graph(0) + 1); cu('GraphNodeSetEnabled', executable(graph(0)), 0, 0)", 0),
    ("cu('GraphExecNodeSetParams', e := executable(graph(2)), 0, node(1)); cu('GraphLaunch', e, 3)", 2),
    ("cu('GraphKernelNodeSetAttribute', (g := graph(2)) + 1, 8, 0); run(g)", 2),
    ("made('GraphInstantiateWithFlags', graph(0), 4)", 0),
    ("cu('StreamBeginCaptureToGraph', 5, 9, 0, 0, 0, 7); end()", 0),
]
"""Statements, and how many collectives they run."""
UNCOUNTABLE = [
    ("cu('StreamBeginCaptureToGraph', 5, 9, 0, 0, 0, 7); sums(1); end()", NESTED),
    ("made('GraphAddChildGraphNode', 9, 0, 0, graph(1))", NESTED),
    (
        "made('GraphAddNode_v3', empty(), 0, 0, 7, node(4, g := empty(), moved=1)); "
        "cu('StreamBeginCaptureToGraph', 5, g, 0, 0, 0, 7); sums(1); end()",
        NESTED,
    ),
    ("made('GraphInstantiateWithFlags', graph(1), 4)", FROM_DEVICE),
    ("made('GraphInstantiateWithParams', graph(1), word(6))", FROM_DEVICE),
    ("cu('GraphExecUpdate_v2', made('GraphInstantiateWithFlags', graph(0), 4), graph(1), 7)", FROM_DEVICE),
    ("cu('GraphNodeSetEnabled', executable(graph(1)), 0, 0)", EDITED),
    ("cu('GraphDestroyNode', graph(1) + 1)", EDITED),
    ("graph(1); cu('GraphKernelNodeSetParams_v2', 9, 0)", EDITED),
    ("cu('GraphKernelNodeSetAttribute', graph(1) + 1, 13, 0)", EDITED),
    ("cu('GraphNodeSetParams_v2', graph(0) + 1, node(4, graph(1)))", EDITED),
    ("cu('GraphExecHostNodeSetParams', executable(graph(1)), 0, 0)", EDITED),
    ("cu('GraphExecNodeSetParams', executable(graph(1)), 0, node(0))", EDITED),
    ("cu('GraphExecChildGraphNodeSetParams', executable(graph(0)), 0, graph(1))", EDITED),
    ("cu('StreamBeginRecaptureToGraph', 5, 0, graph(1), 99, 7); sums(1); end()", EDITED),
    ("captures[5] = 9; sums(1); captures[5] = 0", UNSEEN),
    ("graph(1); executable(9)", UNSEEN),
    ("graph(1); cu('GraphLaunch', 9, 3)", UNSEEN),
]


def prepared(rank: Rank) -> Rank:
    rank(f"exec({PRELUDE!r}.encode(), globals())")
    return rank


@pytest.fixture
def rank(start: Start) -> Rank:
    return prepared(start("hollow", CWSNAP_NCCL_KEEP="1"))


def counts(rank: Rank) -> dict[str, int]:
    """By key without the communicator's id."""
    return {key[16:]: count for key, count in rank.tell()["counts"].items()}


def keep_down(rank: Rank, lease_ms: int = LONG_MS) -> None:
    rank.tell(f"freeze {lease_ms}")
    rank.tell(f"arm {LONG_MS} keep=1 comms=1")
    assert step([rank], "down", "down") == [""]


def waits(rank: Rank, text: str) -> bool:
    """Begins it on another thread. Returns whether it has not ended soon afterwards."""
    rank(f"later.clear(); beside({text!r})")
    time.sleep(0.1)
    return not rank("later")


@pytest.mark.parametrize("route", ["by_name", "linked", "by_driver"])
def test_a_launch_counts_as_the_calls_in_it(rank: Rank, route: str) -> None:
    rank(f"find = {route}; 0")
    total = 0
    for statements, calls in WAYS:
        rank(f"{statements}; 0")
        total += calls
        status = rank.tell()
        assert (counts(rank)[""], status["refusals"], status["busy"]) == (total, [GRAPHS], False), statements


def test_sends_count_by_peer(rank: Rank) -> None:
    rank("begin(); [call('Send', word(0), ONE, INT64, peer, a, c_void_p(5)) for peer in (1, 3, 3)]")
    rank("run(g := end()); run(g)")
    assert counts(rank) == {"": 0, ":0:1": 2, ":0:3": 4}


def test_what_cannot_be_counted_runs_but_refuses_until_the_communicator_ends(rank: Rank) -> None:
    for statements, refusal in UNCOUNTABLE:
        rank(f"{statements}; 0")
        assert set(rank.tell(f"freeze {LONG_MS}")["refusals"]) - {GRAPHS} == {refusal}, statements
        assert rank.raw(b"arm 1 keep=1 comms=1") == {"error": f"it uses {refusal}"}
        rank.tell("thaw")
        rank("call('CommDestroy', a); a = init(); 0")
        assert not rank.tell()["refusals"], statements


def test_an_unknown_variant_refuses_only_where_it_matters(rank: Rank) -> None:
    rank("by_driver('cuGraphLaunch', 99000); run(graph(0))")
    assert not rank.tell()["refusals"]
    rank("cu('GraphDestroy', graph(1))")
    assert rank.tell()["refusals"] == [f"{GRAPHS}, and the unknown cuGraphLaunch of CUDA 99000"]
    rank("call('CommDestroy', a); a = init(); by_driver('cuStreamEndCapture', 99000); 0")
    assert [name[:18] for name in rank.tell()["refusals"]] == ["cuStreamEndCapture"]


@real_nccl.needed
def test_no_variant_in_cudas_header_is_unknown() -> None:
    watched = set(re.findall(r"X\((cu\w+),", (SOURCES / "graphs/watched.h").read_text()))
    header = (real_nccl.libraries()[0].parents[1] / "include/cuda.h").read_text()
    twins = {f"{name}_ptsz" for name in re.findall(r"__CUDA_API_PTSZ\((cu\w+)\)", header)}
    names = twins | set(re.findall(r"\bcu[A-Z]\w+", header))
    assert "cuGraphLaunch_ptsz" in names
    assert {name for name in names if name.partition("_")[0] in watched} <= watched


def test_destroying_is_refused_until_the_last_graph_with_calls_is_gone(rank: Rank) -> None:
    rank("e = executable(g := graph(1)); cu('GraphDestroy', g); cu('GraphExecUpdate_v2', e, graph(0), 7)")
    rank.tell(f"freeze {LONG_MS}")
    assert rank.raw(b"arm 1") == {"error": f"it uses {GRAPHS}"}
    rank("cu('GraphExecDestroy', e)")
    take([rank])


@pytest.mark.parametrize(
    "ending",
    [
        "end()",
        "cu('StreamDestroy_v2', 5)",
        "invalidated[5] = 1; sums(1); tried('StreamEndCapture', 5, word(0))",
    ],
)
def test_an_open_capture_keeps_a_take_waiting_also_without_the_option(start: Start, ending: str) -> None:
    rank = prepared(start("hollow"))
    rank("failed('StreamBeginCapture_v2', 5, 7); begin()")
    assert rank.tell(f"freeze {LONG_MS}")["busy"]
    assert "error" in rank.raw(b"arm 1")
    # Its thread is not held: neither in a call outside the graph, nor in a capture inside the first.
    rank("sums(1, stream=3); begin(6); end(6)")
    rank(ending)
    assert not rank.tell()["busy"]
    take([rank])


def test_no_capture_begins_from_the_freeze_until_up(rank: Rank) -> None:
    rank.tell(f"freeze {LONG_MS}")
    assert waits(rank, "graph(1)")
    keep_down(rank)
    rank.tell("target")
    assert not rank("later")
    up([rank])
    until(lambda: rank("later"))


def test_a_held_capture_begins_if_the_rank_is_behind_or_the_search_goes_on(rank: Rank) -> None:
    [key] = rank.tell(f"freeze {LONG_MS}")["counts"]
    assert waits(rank, "begin()")
    time.sleep(0.2)
    assert not rank.tell()["busy"]
    assert rank.tell("target")["busy"]
    until(lambda: rank("later"))
    rank("end()")
    rank.tell(f"target {key}=1")
    rank("run(graph(1))")
    assert counts(rank) == {"": 1}


def test_only_a_launch_with_calls_waits_for_a_take(rank: Rank) -> None:
    rank("plain = executable(graph(0)); e = executable(graph(2)); 0")
    [key] = rank.tell(f"freeze {LONG_MS}")["counts"]
    assert waits(rank, "[cu('GraphLaunch', e, 3) for _ in 'ab']")
    rank.tell(f"target {key}=1")
    until(lambda: counts(rank) == {"": 2} and not rank.tell()["busy"])
    keep_down(rank)
    assert rank("cu('GraphLaunch', plain, 3); number('launches').value") == 2
    up([rank])
    until(lambda: rank("number('launches').value") == 3)


def test_a_launch_with_calls_fails_once_the_communicators_are_lost(rank: Rank) -> None:
    rank("plain = executable(graph(0)); e = executable(graph(2)); 0")
    keep_down(rank, lease_ms=1000)
    assert (
        rank("number('op_error').value = 3; call('RedOpCreatePreMulSum', word(0), word(1), INT64, 1, a)") == 0
    )
    step([rank], "resume", "lost")
    assert rank("tried('GraphLaunch', e, 3), tried('GraphLaunch', plain, 3)") == (ILLEGAL_STATE, 0)
    assert rank("number('launches').value") == 1
