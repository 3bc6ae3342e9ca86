"""libcwnccl.so counts what a process shares, however the process has found the driver's functions."""

from __future__ import annotations

import random
import shutil
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.sharing import SharedObjects, SharingKind, shared_objects
from cw_snapshot.snapshot.kernel import procfs
from tests.nccl_ckpt_c.conftest import HERE, Rank, Start
from tests.support import fake_cudart
from tests.support.build import compile_c
from tests.support.shared import shared

PRELUDE = """
from ctypes import CFUNCTYPE, c_uint64
class Ipc(ctypes.Structure): _fields_ = [("bytes", ctypes.c_ubyte * 64)]
ipc = Ipc((0,) * 63 + (7,))
out = byref(c_uint64())
def function(address):
    found = CFUNCTYPE(c_int)(address.value)
    found.argtypes = None
    return found
def by_name(name): return cuda[name]
def linked(name): return ctypes.CDLL(None)[name]
def by_driver(name, version=13000):
    plain = name.partition("_")[0].encode()
    assert not cuda.cuGetProcAddress_v2(plain, byref(to := c_void_p()), version, 0, None)
    return function(to)
def by_old_runtime(name):
    assert not cuda.cuGetProcAddress(b"cuGetProcAddress", byref(first := c_void_p()), 11030, 0)
    assert not function(first)(name.partition("_")[0].encode(), byref(to := c_void_p()), 11030, 0, 1)
    return function(to)
def by_runtime(name):
    status = c_int(9)
    find = by_driver("cuGetProcAddress")
    assert not find(name.partition("_")[0].encode(), byref(to := c_void_p()), 13000, 0, byref(status))
    assert status.value == 0
    return function(to)
find = by_name
def cu(name, *arguments, makes=0, result=0):
    c_uint64.in_dll(cuda, "next_number").value = makes
    c_int.in_dll(cuda, "next_result").value = result
    calls = c_int.in_dll(cuda, "calls")
    before = calls.value
    words = [c_uint64(word) if isinstance(word, int) else word for word in arguments]
    assert find("cu" + name)(*words) == result and calls.value == before + 1
"""
ROUTES = ["by_name", "linked", "by_driver", "by_runtime", "by_old_runtime"]
IMPORT = "cu('MemImportFromShareableHandle', out, 3, 1, makes=5)"
LIFETIMES = [
    (SharingKind.IMPORTED, IMPORT, "cu('MemRelease', 5)"),
    (SharingKind.EXPORTED, "cu('MemExportToShareableHandle', out, 5, 1, 0)", "cu('MemRelease', 5)"),
    (SharingKind.MULTICAST, "cu('MulticastCreate', out, 0, makes=5)", "cu('MemRelease', 5)"),
    (SharingKind.IPC_EXPORTED, "cu('IpcGetMemHandle', out, 5)", "cu('MemFree_v2', 5)"),
    (
        SharingKind.IPC_IMPORTED,
        "cu('IpcOpenMemHandle_v2', out, ipc, 1, makes=5)",
        "cu('IpcCloseMemHandle', 5)",
    ),
    (SharingKind.IPC_EVENT, "cu('IpcGetEventHandle', out, 5)", "cu('EventDestroy_v2', 5)"),
    (SharingKind.IPC_EVENT, "cu('IpcOpenEventHandle', out, ipc, makes=5)", "cu('EventDestroy_v2', 5)"),
    (SharingKind.MANAGED, "cu('MemAllocManaged', out, 64, 1, makes=5)", "cu('MemFree_v2', 5)"),
    (SharingKind.EXPORTED, "cu('MemPoolExportToShareableHandle', out, 5, 1, 0)", "cu('MemPoolDestroy', 5)"),
    (
        SharingKind.IMPORTED,
        "cu('MemPoolImportFromShareableHandle', out, 3, 1, 0, makes=5)",
        "cu('MemPoolDestroy', 5)",
    ),
    (SharingKind.IMPORTED, "cu('ImportExternalMemory', out, 0, makes=5)", "cu('DestroyExternalMemory', 5)"),
    (
        SharingKind.IMPORTED,
        "cu('ImportExternalSemaphore', out, 0, makes=5)",
        "cu('DestroyExternalSemaphore', 5)",
    ),
    (SharingKind.EXPORTED, "cu('LogicalEndpointCreate', 5, 0)", "cu('LogicalEndpointDestroy', 5)"),
    (SharingKind.IMPORTED, "cu('LogicalEndpointImport', 5, 0, 1)", "cu('LogicalEndpointDestroy', 5)"),
    (SharingKind.PEER, "cu('CtxEnablePeerAccess', 5, 0)", "cu('CtxDisablePeerAccess', 5)"),
]
"""Each way to share: its kind, the call that begins it, and the call that ends it."""


@pytest.fixture(scope="session")
@shared
def hollow_driver(tmp_path_factory: pytest.TempPathFactory, nccl_builds: Path) -> Path:
    folder = tmp_path_factory.mktemp("hollow-driver")
    shutil.copy(nccl_builds / "hollow/libnccl.so.2", folder)
    options = ("-shared", "-fPIC", "-Wno-unused-parameter", "-Wl,-soname,libcuda.so.1")
    return compile_c([HERE / "hollow_driver.c"], folder / "libcuda.so.1", *options)


def prepared(rank: Rank) -> Rank:
    rank(f"exec({PRELUDE!r}.encode(), globals())")
    return rank


@pytest.fixture
def rank(start: Start, hollow_driver: Path) -> Rank:
    return prepared(start(str(hollow_driver.parent)))


def table(pid: int) -> list[SharedObjects]:
    found = shared_objects(pid, procfs.mappings(pid))
    assert found is not None
    return found


def counts(rank: Rank) -> Counter[SharingKind]:
    return Counter({row.kind: row.count for row in table(rank.process.pid)})


def test_the_table_is_found_after_an_upgrade_and_a_restore(rank: Rank) -> None:
    pid = rank.process.pid
    renamed = [replace(one, name=f"{one.name}.cw-4f2a91c0 (deleted)") for one in procfs.mappings(pid)]
    assert shared_objects(pid, renamed) == table(pid)


def library(folder: Path, name: str, source: str, *options: str) -> Path:
    (folder / f"{name}.c").write_text(source)
    return compile_c([folder / f"{name}.c"], folder / name, "-shared", "-fPIC", *options)


@pytest.mark.parametrize("route", ROUTES)
def test_an_object_counts_from_its_beginning_to_its_end(rank: Rank, route: str) -> None:
    rank(f"find = {route}; 0")
    for kind, begin, end in LIFETIMES:
        rank(begin.removesuffix(")") + ", result=2)")
        assert not counts(rank), begin
        rank(begin)
        assert counts(rank) == {kind: 1}, begin
        rank(end.removesuffix(")") + ", result=1)")
        assert counts(rank) == {kind: 1}, end
        rank(end)
        assert not counts(rank), end


def test_ipc_memory_is_closed_as_often_as_opened_but_freed_once(rank: Rank) -> None:
    for _ in range(2):
        rank("cu('IpcOpenMemHandle_v2', out, ipc, 1, makes=5), cu('IpcGetMemHandle', out, 6)")
    rank("cu('IpcCloseMemHandle', 5), cu('MemFree_v2', 6)")
    assert counts(rank) == {SharingKind.IPC_IMPORTED: 1}


@dataclass(eq=False)
class Memory:
    """An allocation as the driver's documentation describes it."""

    handle: int
    references: int = 1
    kinds: set[SharingKind] = field(default_factory=set)


@pytest.mark.parametrize("seed", range(3))
def test_memory_counts_until_its_last_handle_and_mapping_are_gone(rank: Rank, seed: int) -> None:
    chance = random.Random(seed)  # noqa: S311
    page = 1 << 21
    living: list[Memory] = []
    mapped: dict[int, Memory] = {}
    for _ in range(250):
        held = [memory for memory in living if memory.references]
        address = page * chance.randrange(1, 7)
        action = chance.choice(
            ["create", "import", "export", "map", "map", "unmap", "retain", *["release"] * 3]
        )
        if action in ("create", "import"):
            # The driver uses the numbers of freed memory again.
            memory = Memory(min(set(range(1, 300)) - {memory.handle for memory in living}))
            living.append(memory)
            if action == "import":
                memory.kinds.add(SharingKind.IMPORTED)
                rank(f"cu('MemImportFromShareableHandle', out, 3, 1, makes={memory.handle})")
        elif action == "unmap":
            mapped.pop(address, None)
            mapped.pop(address + page, None)
            rank(f"cu('MemUnmap', {address}, {2 * page})")
        elif action == "retain" and address in mapped:
            mapped[address].references += 1
            rank(
                f"cu('MemRetainAllocationHandle', out, {address + page - 1}, makes={mapped[address].handle})"
            )
        elif held:
            memory = chance.choice(held)
            if action == "export":
                memory.kinds.add(SharingKind.EXPORTED)
                rank(f"cu('MemExportToShareableHandle', out, {memory.handle}, 1, 0)")
            elif action == "map" and address not in mapped:
                mapped[address] = memory
                rank(f"cu('MemMap', {address}, {page}, 0, {memory.handle}, 0)")
            elif action == "release":
                memory.references -= 1
                rank(f"cu('MemRelease', {memory.handle})")
        living = [memory for memory in living if memory.references or memory in mapped.values()]
        assert counts(rank) == Counter(kind for memory in living for kind in memory.kinds)


IMPORTER = """int cuMemImportFromShareableHandle(unsigned long *, void *, int);
int share(void) { unsigned long handle; return 1 + cuMemImportFromShareableHandle(&handle, 0, 1); }"""


def test_the_library_behind_the_cuda_runtime_is_named(rank: Rank, tmp_path: Path) -> None:
    runtime = library(tmp_path, "libcudart.so.13", IMPORTER)
    user = library(
        tmp_path, "libuser.so", "int share(void); int use(void) { return 1 + share(); }", str(runtime)
    )
    assert rank(f"ctypes.CDLL('{user}').use()") == 2
    assert table(rank.process.pid) == [SharedObjects(SharingKind.IMPORTED, 1, str(user), by_nccl=False)]


def test_more_libraries_than_rows_are_still_counted(rank: Rank, tmp_path: Path) -> None:
    first = library(tmp_path, "first.so", IMPORTER)
    folder = tmp_path / ("long" * 60)
    folder.mkdir()
    for number in range(40):
        copy = shutil.copy(first, folder / f"{number}.so")
        rank(f"ctypes.c_uint64.in_dll(cuda, 'next_number').value = {number}; ctypes.CDLL('{copy}').share()")
    rows = table(rank.process.pid)
    assert sum(row.count for row in rows) == 40
    assert rows[0].library.endswith("long/0.so") and rows[-1].library == ""


@pytest.mark.parametrize("route", ["by_name", "linked", "by_driver", "linking", "default_scope"])
def test_an_unknown_variant_works_and_is_noted(rank: Rank, tmp_path: Path, route: str) -> None:
    name = "cuMemImportFromShareableHandle_v2"
    source = f"""#include <dlfcn.h>
        int {name}(void *, unsigned long *);
        int share(void *fd, unsigned long *handle) {{ return FUNCTION(fd, handle); }}"""
    if route == "linking":
        found = f"ctypes.CDLL('{library(tmp_path, 'user.so', source, f'-DFUNCTION={name}')}').share"
    elif route == "default_scope":
        looked_up = f'-DFUNCTION=((typeof(&{name}))dlsym(0, "{name}"))'
        found = f"ctypes.CDLL('{library(tmp_path, 'user.so', source, looked_up)}').share"
    else:
        found = f"by_driver('{name}', 99000)" if route == "by_driver" else f"{route}('{name}')"
    rank("ctypes.CDLL('libcuda.so.1', os.RTLD_GLOBAL); cu('MemRelease', 1, makes=77)")
    assert not counts(rank)
    assert rank(f"{found}(None, byref(handle := c_uint64())), handle.value") == (0, 77)
    rank("cu('MemMap', 4096, 4096, 0, 77, 0)")
    [row] = table(rank.process.pid)
    assert row.kind is SharingKind.UNKNOWN_FUNCTION and "cuMemImportFromShareableHandle" in row.library


def test_a_newer_cuda_whose_functions_are_the_same_is_watched(rank: Rank) -> None:
    rank(f"find = lambda name: by_driver(name, 14000); {IMPORT}")
    assert counts(rank) == {SharingKind.IMPORTED: 1}


def test_memory_counts_once_a_second_gpu_has_access(rank: Rank) -> None:
    def give_access(location: int, number: int, flags: int) -> None:
        rank(f"cu('MemSetAccess', 4096, 8192, (c_int * 3)({location}, {number}, {flags}), 1)")

    for page, handle in ((1, 5), (2, 6), (3, 7)):
        rank(f"cu('MemMap', {page * 4096}, 4096, 0, {handle}, 0)")
    on_gpu, on_host, read_write = 1, 3, 3
    for harmless in (
        (on_gpu, 2, read_write),
        (on_gpu, 2, read_write),
        (on_host, 0, read_write),
        (on_gpu, 1, 0),
    ):
        give_access(*harmless)
    assert not counts(rank)
    give_access(on_gpu, 1, read_write)
    assert counts(rank) == {SharingKind.PEER: 2}
    rank("cu('MemUnmap', 4096, 8192); cu('MemRelease', 5); cu('MemRelease', 6)")
    assert not counts(rank)


def test_cupti_counts_once_it_attaches_and_not_when_it_is_loaded(rank: Rank, tmp_path: Path) -> None:
    source = (fake_cudart.HERE / "cupti.c").read_text()
    cupti = library(tmp_path, "libcupti.so.13", source)
    (tmp_path / "libcupti").mkdir()
    other = library(tmp_path / "libcupti", "libother.so", source)
    rank(f"ctypes.CDLL('{cupti}').cuptiActivityGetNextRecord(), ctypes.CDLL('{other}').cuptiSubscribe()")
    assert not counts(rank)
    rank(f"ctypes.CDLL('{cupti}').cuptiSubscribe()")
    assert table(rank.process.pid) == [SharedObjects(SharingKind.PROFILER, 1, str(cupti), by_nccl=False)]


def test_a_forked_child_shares_nothing(rank: Rank) -> None:
    rank(IMPORT)
    rank("ready, told = os.pipe(); end, ending = os.pipe(); 0")
    child = rank("os.fork() or (os.close(ending), os.write(told, b'.'), os.read(end, 1), os._exit(0))")
    rank("os.read(ready, 1)")
    assert table(child) == []
    assert counts(rank) == {SharingKind.IMPORTED: 1}


def test_a_second_preloaded_wrapper_is_called_once_and_counted_once(
    start: Start, hollow_driver: Path, tmp_path: Path
) -> None:
    """It finds the driver's function by our dlsym, and so gets a wrapper of ours as its real one."""
    source = """#include <dlfcn.h>
        int seen;
        int cuMemImportFromShareableHandle(unsigned long *handle, void *fd, int type) {
            typeof(&cuMemImportFromShareableHandle) real = dlsym(dlopen("libcuda.so.1", RTLD_NOW), __func__);
            seen++;
            return real(handle, fd, type);
        }"""
    second = library(tmp_path, "second.so", source)
    rank = prepared(start(str(hollow_driver.parent), also_preloaded=second))
    assert rank(f"find = linked; {IMPORT}; c_int.in_dll(ctypes.CDLL('{second}'), 'seen').value") == 1
    assert counts(rank) == {SharingKind.IMPORTED: 1}
    rank("cu('MemRelease', 5)")
    assert not counts(rank)
