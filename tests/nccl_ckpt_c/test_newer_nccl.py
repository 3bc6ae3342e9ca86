"""What NCCL 2.31 and 2.32 have added."""

from __future__ import annotations

from pathlib import Path

from tests.nccl_ckpt_c.conftest import Start, take
from tests.support.build import compile_c

CONFIGURED = {
    "AllReduce": "op,",
    "ReduceScatter": "op,",
    "Reduce": "op, 2,",
    "AllGather": "",
    "AlltoAll": "",
    "Broadcast": "2,",
    "Gather": "2,",
    "Scatter": "2,",
}
MAGIC = 0x600D


def test_a_job_that_links_their_functions_can_be_taken(start: Start, tmp_path: Path) -> None:
    names = [f"{name}Config" for name in CONFIGURED]
    names += ["TeamCft", "TeamCftMultimem", "SetEncryption", "GetPeerDeviceLeInfo"]
    source = tmp_path / "user.c"
    source.write_text("".join(f"void nccl{name}(void), (*use{name})(void) = nccl{name};" for name in names))
    user = compile_c([source], tmp_path / "user.so", "-shared", "-fPIC")
    rank = start("hollow")
    rank(f"ctypes.CDLL('libnccl.so.2', os.RTLD_GLOBAL); ctypes.CDLL('{user}'); a = init(); 0")
    assert not rank.tell()["refusals"]
    rank("call('RedOpCreatePreMulSum', byref(op := c_int()), word(2), INT64, 1, a)")
    take([rank])
    for name, more in CONFIGURED.items():
        assert rank(f"call('{name}Config', None, None, ONE, INT64, {more} a, None, c_long(9))") == 0
        passed = rank("list((c_long * 3).in_dll(real, 'hollow_arguments'))")
        assert passed == [77 * ("op" in more), 2 * ("2" in more), 9], name
    assert list(rank.tell()["counts"].values()) == [len(CONFIGURED)]
    assert rank("call('TeamCft', a, 1), call('TeamCftMultimem', a)") == (MAGIC + 1, MAGIC)


def test_padding_in_a_configuration_is_no_pointer(start: Start) -> None:
    """Beside an int it may hold the upper half of an old pointer, and CUDA reserves wide ranges."""
    rank = start("hollow")
    rank("import mmap; wide = mmap.mmap(-1, 9 << 30, mmap.MAP_PRIVATE | 0x4000); 0")  # MAP_NORESERVE
    rank("half = (ctypes.addressof(ctypes.c_char.from_buffer(wide)) >> 32) + 1 << 32; 0")
    rank("init(b'1' * 128, given=config(1, *[0] * 11, half + 1)); 0")  # 2.32's last field, set
    rank("init(b'2' * 128, given=config(1, *[0] * 12, half + (1 << 31))); 0")  # a later one, unset
    assert not rank.tell()["refusals"]
