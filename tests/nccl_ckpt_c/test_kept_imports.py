"""libcwnccl.so releases NCCL's imports and maps them again, over the stand-in for CUDA's handles."""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.gpu.sharing import SharingKind, shared_objects
from cw_snapshot.snapshot.kernel import procfs
from tests.nccl_ckpt_c.conftest import HERE, LONG_MS, Rank, Start, each, join, step, take, until
from tests.support import real_nccl
from tests.support.build import compile_c
from tests.support.open_files import open_files
from tests.support.shared import shared

pytestmark = real_nccl.needed

NOBODY = 65534
CHECK, BORROW, FETCH = 1, 2, 3
FREED = struct.pack("i", -1)
KEEPABLE = {"FAKE_CUDA_VERSION": "13030", "NCCL_NVLS_ENABLE": "0", "NCCL_GRAPH_REGISTER": "0"}
Sharer = Callable[..., Rank]


@pytest.fixture(scope="session")
@shared
def relaying_nccl(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("relay")
    options = ("-shared", "-fPIC", "-Wno-unused-parameter")
    compile_c([HERE / "hollow.c", HERE / "relay.c"], folder / "libnccl.so.2", *options)
    (folder / "libcuda.so.1").symlink_to(real_nccl.libraries()[0].with_name("libcuda.so.1"))
    return folder


@pytest.fixture
def sharer(
    start: Start, relaying_nccl: Path, tmp_path_factory: pytest.TempPathFactory, faults: Path
) -> Sharer:
    variables = KEEPABLE | {"FAKE_CUDA_FAULTS": str(faults), "POST": str(tmp_path_factory.mktemp("post"))}

    def one(keeps: str = "1") -> Rank:
        rank = start(str(relaying_nccl), CWSNAP_NCCL_KEEP=keeps, **variables)
        rank(f"exec(open({str(HERE / 'sharer.py')!r}).read()); comm = init(); 0")
        return rank

    return one


@pytest.fixture
def ranks(sharer: Sharer) -> list[Rank]:
    """Rank 0 has `own`, with the value 7. Rank 1 has imported it as `handle`, at `theirs`."""
    exporter, importer = sharer(), sharer()
    exporter("own = allocate(7); send(own, 1)")
    importer("handle = receive(); theirs = place(handle); 0")
    return [exporter, importer]


def imports(rank: Rank) -> int:
    """As a take counts them. All must pass for NCCL's."""
    pid = rank.process.pid
    rows = [
        row for row in shared_objects(pid, procfs.mappings(pid)) or [] if row.kind == SharingKind.IMPORTED
    ]
    assert all(row.by_nccl for row in rows)
    return sum(row.count for row in rows)


def obstacle(rank: Rank) -> str:
    return str(rank.tell()["keep"]["obstacle"])


def release(ranks: list[Rank], up_ms: int = LONG_MS) -> list[str]:
    """Returns each rank's `why`."""
    for rank in ranks:
        rank.tell(f"freeze {LONG_MS}")
        rank.tell(f"arm {up_ms} keep=1 comms=1")
    assert not any(step(ranks, "down", "down"))
    return step(ranks, "release", "down")


def resume(ranks: list[Rank]) -> None:
    step(ranks, "resume", "running")


def die(rank: Rank) -> None:
    """The fixture wants the pid to live on."""
    rank.begin("os.execve('/bin/sleep', ['sleep', '600'], {})")
    until(lambda: procfs.read_stat(rank.process.pid).comm == "sleep")
    # The kernel releases its sockets after it has the new name.
    until(lambda: procfs.read_stat(rank.process.pid).state == "S")


def test_imports_return_with_their_access_and_old_handles_still_work(ranks: list[Rank]) -> None:
    exporter, importer = ranks
    # More than one request holds, in both directions, from the process itself, and one that is not mapped.
    for value in range(70):
        exporter(f"send(allocate({value}), 1)")
        importer("kept.append(receive())")
    importer("buffer = place(*kept[:69]); allow(buffer + SIZE, 2 * SIZE, 2, READ); cu('MemRelease', kept[0])")
    importer("mine = allocate(8); send(mine, 0); send(mine, 1); again = place(receive()); 0")
    exporter("theirs = place(receive()); 0")
    state = "[(at(buffer + n * SIZE).value, rights(buffer + n * SIZE)) for n in range(69)]"
    expected = [(n, [3, 0, int(n in (1, 2))]) for n in range(69)]
    for _ in range(2):
        before = importer("drivers_handle(theirs)")
        assert [obstacle(rank) for rank in ranks] == ["", ""]
        assert release(ranks) == ["", ""]
        assert [imports(rank) for rank in ranks] == [0, 0]
        resume(ranks)
        assert [imports(rank) for rank in ranks] == [1, 72]
        assert importer("drivers_handle(theirs)") != before
        assert importer(state) == expected
    exporter("at(own).value = 9; at(theirs).value = 10; 0")
    assert importer("at(theirs).value, at(mine).value, at(again).value") == (9, 10, 10)
    assert importer("at(place(kept[69])).value, at(place(handle)).value") == (69, 9)
    assert importer("attempt('MemGetAllocationPropertiesFromHandle', bytes(32), handle)") == 0
    importer("free(buffer + SIZE); cu('MemUnmap', buffer, SIZE)")
    assert imports(importer) == 70
    assert importer("attempt('MemRelease', kept[1]), at(buffer + 2 * SIZE).value") == (1, 2)


def test_twenty_takes_leave_no_descriptor_thread_or_reference(ranks: list[Rank]) -> None:
    pids = [rank.process.pid for rank in ranks]

    def holdings() -> int:
        return sum(len(open_files(pid)) + len(procfs.thread_ids(pid)) for pid in pids)

    before = holdings()
    for _ in range(20):
        assert release(ranks) == ["", ""]
        resume(ranks)
    until(lambda: holdings() <= before)
    ranks[0]("free(own)")
    ranks[1]("free(theirs)")
    assert not [name for pid in pids for name in open_files(pid) if "fake-gpu-memory" in name]


@pytest.mark.parametrize("late", [0, 1])
def test_each_waits_for_the_other_and_memory_freed_meanwhile_returns(ranks: list[Rank], late: int) -> None:
    exporter, importer = ranks
    release(ranks)
    exporter("free(own); allocate(0)")
    importer("beside('make(\"MemRetainAllocationHandle\", theirs) == handle')")
    ranks[1 - late].tell("resume")
    time.sleep(0.2)
    assert ranks[1 - late].tell()["state"] == "going-up"
    assert not imports(importer) and not importer("later")
    resume(ranks)
    until(lambda: importer("later") == [True])
    assert importer("at(theirs).value") == 7


@pytest.mark.parametrize("how", ["has freed it", "has ended"])
def test_memory_without_an_exporter_is_an_obstacle_and_is_not_released(ranks: list[Rank], how: str) -> None:
    exporter, importer = ranks
    if how == "has ended":
        die(exporter)
    else:
        exporter("free(own); send(allocate(0), 0)")
    assert how in obstacle(importer)
    assert how in release([importer])[0]
    assert importer("at(theirs).value") == 7
    resume([importer])
    importer("free(theirs)")
    assert not obstacle(importer) and not imports(importer)


@pytest.mark.parametrize("fault", ["import 1", "map 1", "access 1", "export 0", "has ended", "not resumed"])
def test_an_import_that_does_not_return_loses_the_communicators(
    ranks: list[Rank], faults: Path, fault: str
) -> None:
    exporter, importer = ranks
    release(ranks, up_ms=200 if fault == "not resumed" else LONG_MS)
    if fault == "has ended":
        die(exporter)
    elif fault != "not resumed":
        faults.write_text(f"{fault} 999\n")
        exporter.tell("resume")
    [why] = step([importer], "resume", "lost")
    assert ("error 999" if faults.exists() else fault) in why


@pytest.mark.parametrize("call", ["unmap", "release"])
def test_a_failed_release_is_undone(ranks: list[Rank], faults: Path, call: str) -> None:
    faults.write_text(f"{call} 1 999 once\n")
    assert "error 999" in release(ranks)[1]
    resume(ranks)
    assert ranks[1]("at(theirs).value") == 7 and imports(ranks[1]) == 1


@pytest.mark.parametrize(
    ("keeps", "location", "kind", "why"),
    [
        ("01", "DEVICE", "DESCRIPTOR", "without --keep-communicators"),
        ("10", "DEVICE", "DESCRIPTOR", ""),
        ("11", "HOST", "DESCRIPTOR", "host memory"),
        ("11", "DEVICE", "FABRIC", "fabric handle"),
    ],
)
def test_other_imports_work_and_are_obstacles(
    sharer: Sharer, keeps: str, location: str, kind: str, why: str
) -> None:
    exporter, importer = map(sharer, keeps)
    exporter(f"send(allocate(7, {location}), 1)")
    assert importer(f"theirs = place(receive({kind})); at(theirs).value") == 7
    if why:
        assert why in obstacle(importer)
        importer("free(theirs)")
        assert not obstacle(importer)


def test_multicast_and_legacy_ipc_are_obstacles(sharer: Sharer) -> None:
    rank = sharer()
    rank("group = make('MulticastCreate', struct.pack('QQQQ', 2, SIZE, 0, 0)); 0")
    assert "multicast" in obstacle(rank)
    rank("cu('MemRelease', group); cu('IpcGetMemHandle', bytes(64), allocate(7))")
    assert "legacy IPC" in obstacle(rank)


@pytest.mark.slow
def test_the_real_nccl_destroys_what_was_kept_and_keeps_what_was_recreated(start: Start) -> None:
    variables = KEEPABLE | real_nccl.VARIABLES | {"CWSNAP_NCCL_KEEP": "1", "NCCL_SOCKET_IFNAME": "lo"}
    variables |= {"NCCL_CUMEM_HOST_ENABLE": "0", "NCCL_RAS_ENABLE": "0", "NCCL_IB_DISABLE": "1"}
    ranks = [start(str(real_nccl.libraries()[0].parent), **variables) for _ in range(2)]
    each(ranks, "cuda.cuCtxSetCurrent(c_void_p(me + 1))")
    join(ranks, "a")
    assert all(counts := [imports(rank) for rank in ranks])
    for _ in range(2):
        assert release(ranks) == ["", ""]
        resume(ranks)
        assert each(ranks, "total(a, me + 1)") == [3, 3]
        take(ranks)
        assert [imports(rank) for rank in ranks] == counts
    assert each(ranks, "total(a, me + 1), call('CommDestroy', a)") == [(3, 0)] * 2
    assert not any(map(imports, ranks))


def test_a_forked_child_holds_no_connection(ranks: list[Rank]) -> None:
    """The exporter would wait for the child's copy to close."""
    release(ranks)
    assert ranks[0]("in_child('len(name_of_exports())')") == 0
    ranks[1](
        "wait, wake = os.pipe(); child = os.fork() or os._exit(os.close(wake) or len(os.read(wait, 1))); 0"
    )
    resume(ranks)
    assert ranks[1]("os.close(wake); os.waitpid(child, 0)[1], at(theirs).value") == (0, 7)


def request(verb: int, *allocations: int) -> bytes:
    return struct.pack(f"II{len(allocations)}Q", verb, len(allocations), *allocations).ljust(512, b"\0")


def answer(name: str, sent: bytes) -> bytes:
    with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionError):
        connection.settimeout(10)
        connection.connect(name)
        connection.sendall(sent)
        return connection.recv(4)
    return b""


def test_bad_requests_do_no_harm(ranks: list[Rank]) -> None:
    name = ranks[0]("name_of_exports()")
    number = st.integers(0, 4) | st.integers(0, 2**32 - 1)

    @settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
    @given(number, number, st.binary(max_size=504), st.integers(1, 512) | st.just(512))
    def send(verb: int, count: int, rest: bytes, size: int) -> None:
        sent = (struct.pack("II", verb, count) + rest).ljust(512, b"\0")[:size]
        is_valid = size == 512 and verb in (CHECK, BORROW, FETCH) and 1 <= count <= 63
        assert bool(answer(name, sent)) == is_valid

    send()
    assert answer(name, request(FETCH, 1)) == FREED, "it was not borrowed"
    assert release(ranks) == ["", ""]
    resume(ranks)


@pytest.mark.root
def test_only_the_own_user_is_served_or_believed(ranks: list[Rank], sharer: Sharer) -> None:
    exporter, importer = ranks
    name, stranger = exporter("name_of_exports()"), sharer()
    assert os.geteuid() != NOBODY and answer(name, request(CHECK, 1)) == bytes(4)
    stranger(f"os.seteuid({NOBODY}); link = socket.socket(socket.AF_UNIX); link.connect({name!r})")
    assert stranger("link.settimeout(10); link.recv(4)") == b""

    die(exporter)
    # The kernel names the sender by its real user.
    stranger(f"os.seteuid(0); os.setuid({NOBODY}); fake = socket.socket(socket.AF_UNIX); fake.bind({name!r})")
    stranger("fake.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1); fake.listen()")
    agree = "[(one.recv(512), one.send(bytes(4))) for one, _ in iter(fake.accept, None)]"
    stranger(f"beside({agree!r})")
    assert "not of this tree and user" in release([importer])[0]
    assert imports(importer) == 1
