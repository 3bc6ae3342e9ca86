"""What the job's calls do before, during and after a take."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.nccl_ckpt_c.conftest import LONG_MS, Rank, Start, down, each, prepare, take, until, up, works


def counts(rank: Rank) -> list[int]:
    status = rank.tell()
    return [status["counts"][comm["id"]] for comm in status["comms"]]


def test_handles_ids_and_counts_outlive_takes(pair: list[Rank]) -> None:
    comms = pair[0].tell()["comms"]
    for _ in range(3):
        take(pair)
        assert works(pair)
    assert pair[0].tell()["comms"] == comms
    assert counts(pair[0]) == counts(pair[1]) == [3, 3]


def test_a_rank_that_is_behind_passes_anything_and_then_waits(pair: list[Rank]) -> None:
    first, second = pair
    a = first.tell(f"freeze {LONG_MS}")["comms"][0]["id"]
    first.begin("reduce(b), reduce(a), total(a, 5)")
    second("reduce(b), reduce(a)")
    first.tell(f"target {a}=1")
    until(lambda: counts(first) == [1, 1])
    down(pair)
    assert counts(first) == [1, 1]
    up(pair)
    assert (second("total(a, 6)"), first.value()) == (11, (0, 0, 11))


def test_a_group_is_one_unit_and_sends_count_by_direction(pair: list[Rank]) -> None:
    first, second = pair
    each(pair, "direct(('Send', 'Recv')[me], a, 1 - me)")  # the first ones block
    first("call('GroupStart'), call('GroupStart'), direct('Send', a, 1), call('GroupEnd')")
    assert first.tell(f"freeze {LONG_MS}")["busy"]
    first("direct('Send', a, 1), call('GroupEnd')")
    key = second.tell(f"freeze {LONG_MS}")["comms"][0]["id"] + ":0:1"
    assert (first.tell()["busy"], first.tell()["counts"][key]) == (False, 3)
    second.tell(f"target {key}=3")
    second("direct('Recv', a, 0), direct('Recv', a, 0)")
    assert first.tell()["counts"] == second.tell()["counts"]
    take(pair)


def test_each_collective_counts_once_unless_rejected(lone: Rank, faults: Path) -> None:
    more = {"AllReduce": 1, "Reduce": 2, "ReduceScatter": 1, "AllGather": 0, "AlltoAll": 0}
    for name, zeros in (more | {"Broadcast": 1, "Gather": 1, "Scatter": 1}).items():
        assert lone(f"call('{name}', word(7), word(0), ONE, INT64, {'0, ' * zeros}a, None)") == 0
        assert lone("real.fake_stream_wait(None); kept[-1].value") == 7
    assert lone("direct('Bcast', a, 0)") == 0  # calls ncclBroadcast
    faults.write_text("ncclAllReduce -1 4")
    assert lone("reduce(a)") == 4
    assert counts(lone) == [9]


def test_local_calls_work_while_down(lone: Rank) -> None:
    make = "call('CommRegister', a, word(0), ONE, byref(r{0} := c_void_p())), "
    make += "call('RedOpCreatePreMulSum', byref(op{0} := c_int()), word({0}), INT64, 1, a)"
    drop = "call('CommDeregister', a, r{0}), call('RedOpDestroy', op{0}, a)"
    assert lone(make.format(2)) == lone(make.format(3)) == (0, 0)
    lone("kept[-1].value = 99; 0")
    down([lone])
    assert lone("[ask('Comm' + name, a) for name in ('Count', 'UserRank', 'GetAsyncError')]") == [1, 0, 0]
    assert lone("call('CommMemStats', a, 0, word(0))") == 0
    assert lone(make.format(4)) == lone(drop.format(2)) == (0, 0)
    up([lone])
    assert lone("total(a, 10, op3), total(a, 10, op4)") == (30, 40)
    assert lone(drop.format(3)) == lone(drop.format(4)) == (0, 0)


def test_splits_keep_their_ranks_and_outlive_their_parent(pair: list[Rank]) -> None:
    for name, color in (("first", "-me"), ("own", "me"), ("both", "0")):
        assert each(pair, f"call('CommSplit', a, {color}, -me, byref({name} := c_void_p()), None)") == [0, 0]
    assert each(pair, "call('CommDestroy', a), bool(first)") == [(0, True), (0, False)]
    take(pair)
    found = each(pair, "ask('CommUserRank', both), total(both, 2), total(own, 2), reduce(a)")
    assert found == [(1, 4, 2, 4), (0, 4, 2, 4)]


def test_a_take_between_finalize_and_destroy(lone: Rank) -> None:
    assert lone("call('CommFinalize', a)") == 0
    take([lone])
    assert (lone("call('CommDestroy', a)"), lone.files()) == (0, 0)
    take([lone])


def test_two_ranks_of_one_communicator_in_a_process(start: Start) -> None:
    rank = start()
    rank("unique = new_id(); call('GroupStart')")
    rank("a, b = [cuda.cuCtxSetCurrent(me + 1) or init(unique, me, 2) for me in (0, 1)]; call('GroupEnd')")
    rank("reduce(a, 1, stream=2)")
    assert rank.tell(f"freeze {LONG_MS}")["busy"]
    assert rank("total(b, 2)") == 3  # needs no target
    take([rank])
    assert rank("reduce(a, 3, stream=2), total(b, 4)") == (0, 7)


@pytest.mark.parametrize("config", ["None", "config(0)"])
def test_an_init_passes_when_frozen_and_prevents_the_cut(pair: list[Rank], config: str) -> None:
    words = prepare(pair)[0]
    unique = pair[0]("list(new_id())")
    pair[0].begin(f"c = init(bytes({unique}), 0, 2, {config}); 0")
    until(lambda: pair[0].tell()["busy"])
    pair[1](f"c = init(bytes({unique}), 1, 2, {config}); 0")
    until(lambda: not pair[0].tell()["busy"])
    assert "a communicator since the quiesce point" in pair[0].raw(f"arm 1 {words}".encode())["error"]


@pytest.mark.parametrize(
    ("begin", "refusal", "end"),
    [
        (
            "call('CommWindowRegister', a, word(0), ONE, byref(w := c_void_p()), 0)",
            "ncclCommWindowRegister",
            "'CommWindowDeregister', a, w",
        ),
        ("call('DevCommCreate', a, None, None)", "ncclDevCommCreate", "'DevCommDestroy', a, None"),
        ("call('CommSuspend', a, 1)", "ncclCommSuspend", "'CommResume', a"),
        ("call('CommRevoke', a, 0)", "ncclCommRevoke", "'CommAbort', a"),
        (
            "reduce(a, stream=0xCA97)",
            "NCCL calls in a CUDA graph whose capture or instantiation was not seen",
            "'CommDestroy', a",
        ),
        ("os.putenv('NCCL_COMM_ID', '127.0.0.1:1'); b = init(new_id()); 0", "NCCL_COMM_ID", "'CommAbort', b"),
    ],
)
def test_what_cannot_be_recreated_works_but_refuses(lone: Rank, begin: str, refusal: str, end: str) -> None:
    words = prepare([lone])[0]
    assert lone(begin) == 0
    assert lone.raw(f"arm 1 {words}".encode()) == {"error": f"it uses {refusal}"}
    assert lone.tell("thaw")["refusals"] == [refusal]
    assert lone(f"call({end})") == 0
    take([lone])


def test_init_all_comes_back_on_its_devices(start: Start) -> None:
    rank = start("hollow")
    assert rank("call('CommInitAll', (c_void_p * 2)(), 2, (c_int * 2)(5, 3))") == 0
    take([rank])
    assert rank("c_long.in_dll(real, 'hollow_devices').value") == 5353


def test_a_configuration_is_copied_with_its_strings(start: Start) -> None:
    rank = start("hollow")
    rank("text = ctypes.create_string_buffer(b'net\\0name'); at = ctypes.addressof(text); 0")
    rank("given = config(1, 0, at, 0, at + 4); init(given=given); 0")
    rank("text.raw = bytes(8); given.raw = bytes(56); 0")
    take([rank])
    assert rank("ctypes.string_at(real.hollow_names)") == b"net name"
    rank("init(b'1' * 128, given=config(1, 0, at, 0, at, *[1 << 63] * 6)); 0")
    assert not rank.tell()["refusals"]
    rank("init(b'2' * 128, given=config(1, 0, at, 0, at, *[0] * 8, at)); 0")
    assert rank.tell()["refusals"] == ["an unknown field of ncclConfig_t"]


def test_late_splits_shrinking_and_growing(start: Start) -> None:
    rank = start("hollow")
    assert rank("a = init(); call('CommSplit', a, 0, 0, byref(b := c_void_p()), None)") == 7
    assert (rank.tell()["busy"], rank("ask('CommGetAsyncError', b)")) == (True, 7)
    rank("beside('reduce(b)'), real.hollow_finish_split()")
    until(lambda: rank("later") == [0])
    assert rank("call('CommShrink', a, word(1), 1, byref(c := c_void_p()), None, 0)") == 0
    rank("call('GroupStart'), reduce(c), call('GroupSimulateEnd', None)")
    assert counts(rank) == [1, 1, 0]
    down([rank])
    rank.begin("call('CommQueryProperties', c, None)")
    up([rank])
    assert rank.value() == rank("call('CommGrow', a, 2, None, -1, word(0), None)") == 0
    assert rank.tell()["refusals"] == ["ncclCommGrow"]
