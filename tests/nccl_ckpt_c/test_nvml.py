"""The library shuts NVML down on request and before a fork, and the program notices nothing."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.snapshot.gpu.nccl.plugin_control import (
    PluginRefusedError,
    PluginSilentError,
    control_socket,
    request,
)
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import native_dir
from tests.nccl_ckpt_c.conftest import LONG_MS, Rank, Start, until
from tests.support import fake_gpu
from tests.support.build import compile_c
from tests.support.monitors import programs
from tests.support.shared import shared

UNINITIALIZED, NOT_FOUND, DRIVER_NOT_LOADED, TIMEOUT, GPU_IS_LOST = 1, 6, 9, 10, 15
_HELPERS = """nvml = ctypes.CDLL("libnvidia-ml.so.1")
def made(name, *arguments):
    error = nvml[name](*arguments, byref(handle := c_void_p()))
    return error or handle
def gpu(number):
    return made("nvmlDeviceGetHandleByIndex_v2", number)
def number(handle):
    error = nvml.nvmlDeviceGetTemperature(handle, 0, byref(degrees := c_int()))
    return -error or degrees.value - 40
def holds():
    links = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    return sum(os.path.realpath(link) == os.environ["FAKE_CUDA_DEVICE"] for link in links)
def threads():
    return len(os.listdir("/proc/self/task"))
"""
Monitor = Callable[..., Rank]


@pytest.fixture(scope="session")
@shared
def nvml(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return programs.build(tmp_path_factory.mktemp("nvml"))


@pytest.fixture
def node(tmp_path: Path) -> Path:
    return tmp_path / "node"


@pytest.fixture
def variables(nvml: Path, nccl_builds: Path, node: Path, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "device").touch()
    return {
        "LD_LIBRARY_PATH": f"{nvml}:{nccl_builds}/fake",
        "FAKE_CUDA_DEVICE": str((tmp_path / "device").resolve()),
        "FAKE_NVML_NODE": str(node),
    }


@pytest.fixture
def monitor(start: Start, variables: dict[str, str]) -> Monitor:
    """Starts a process that has initialized NVML, with the handles `one` and `two`."""

    def started(**more: str) -> Rank:
        process = start(**variables, **more)
        process(f"exec({_HELPERS!r}, globals())")
        assert process("error = nvml.nvmlInit_v2(); one = gpu(1); two = gpu(2); error, holds()") == (0, 1)
        return process

    return started


@pytest.fixture
def program(nvml: Path, variables: dict[str, str]) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    started: list[subprocess.Popen[str]] = []

    def one(name: str, *words: str) -> subprocess.Popen[str]:
        environment = variables | {"LD_PRELOAD": str(native_dir() / "libcwnccl.so")}
        command = [str(nvml / name), *words]
        started.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield one
    for process in started:
        with process:
            process.kill()


def tell(pid: int, line: str) -> dict[str, Any]:
    answer = request(pid, line, kind="nvml")
    assert answer is not None
    return answer


def release(pid: int, lease_ms: int = LONG_MS) -> None:
    until(lambda: not tell(pid, f"release {lease_ms}")["busy"])


def take(process: Rank) -> None:
    release(process.process.pid)
    assert not process("holds()")
    tell(process.process.pid, "resume")


def test_handles_mean_the_same_gpus_after_each_take(monitor: Monitor) -> None:
    process = monitor()
    for fresh in (0, 3, 4):  # the stand-in gives these an address that `one` or `two` has had
        take(process)
        assert not process("holds()"), "a launcher that never calls NVML again stays without it"
        assert process(f"number(gpu({fresh})), number(one), number(two), holds()") == (fresh, 1, 2, 1)
    assert process("gpu(1).value == one.value, nvml.nvmlDeviceGetP2PStatus(one, two, 0, word(0))") == (
        True,
        0,
    )
    nearest = "nvml.nvmlDeviceGetTopologyNearestGpus(two, 0, word(1), byref(near := c_void_p()))"
    assert process(nearest) == 0
    take(process)
    assert process("number(near)") == 3


def test_the_programs_count_of_initializations_is_kept(monitor: Monitor) -> None:
    process = monitor()
    assert process("nvml.nvmlInitWithFlags(0), nvml.nvmlInit()") == (0, 0)
    take(process)
    assert process("nvml.nvmlShutdown(), holds(), number(one)") == (0, 0, 1)
    assert process("nvml.nvmlShutdown(), number(one), holds()") == (0, 1, 1)
    assert process("nvml.nvmlShutdown(), holds(), number(one)") == (0, 0, -UNINITIALIZED)
    assert process("nvml.nvmlShutdown()") == UNINITIALIZED
    until(lambda: process("threads()") == 1)
    assert control_socket(process.process.pid, "nvml") is None
    assert process("nvml.nvmlInit_v2(), number(one := gpu(1))") == (0, 1)
    take(process)


def test_calls_wait_until_they_are_resumed_or_the_lease_runs_out(monitor: Monitor) -> None:
    process = monitor()
    release(process.process.pid)
    process("beside('number(one)')")
    assert process("threading.Event().wait(0.3), later, holds()") == (False, [], 0)
    tell(process.process.pid, "resume")
    until(lambda: process("later") == [1])
    release(process.process.pid, lease_ms=200)
    assert process("number(two)") == 2


def test_a_call_that_is_under_way_ends_first(monitor: Monitor) -> None:
    """The stand-in aborts if it is shut down during a call."""
    process = monitor(FAKE_NVML_CALL_US="20000")
    for _ in range(2):
        process("beside('{number(one) for _ in range(25)}')")
    while len(process("later")) < 2:
        take(process)
        process("threading.Event().wait(0.03)")
    assert process("later") == [{1}, {1}]


def test_on_another_node(monitor: Monitor, node: Path) -> None:
    process = monitor()
    by_uuid = f"made('nvmlDeviceGetHandleByUUID', b'{fake_gpu.uuid(1)}')"
    assert process(f"number({by_uuid})") == 1
    take(process)
    node.write_text("100 0")
    assert process("number(one), number(one), holds()") == (-DRIVER_NOT_LOADED, -DRIVER_NOT_LOADED, 0)
    node.write_text("100 2")
    assert process(f"number(one), number({by_uuid}), number(two)") == (1, 1, -GPU_IS_LOST)
    assert process(f"made('nvmlDeviceGetHandleByUUID', b'{fake_gpu.uuid(0)}')") == NOT_FOUND
    take(process)
    node.write_text("200 8")
    assert process("number(two)") == 2


def test_a_wait_for_events_outlasts_a_take(monitor: Monitor) -> None:
    process = monitor()
    wait = "nvml.nvmlEventSetWait_v2(events, byref(event), {}), event.value == two.value"
    process("events = made('nvmlEventSetCreate'); event = c_void_p(); 0")
    assert process("nvml.nvmlDeviceRegisterEvents(two, 8, events), holds()") == (0, 2)
    assert process(wait.format(0)) == (0, True)
    assert process(wait.format(250)) == (TIMEOUT, False)
    process(f"beside({wait.format(LONG_MS)!r})")
    take(process)  # the stand-in has an event for each registration
    until(lambda: process("later") == [(0, True)])
    assert process("nvml.nvmlEventSetFree(events), holds()") == (0, 1)


def test_a_launcher_forks_with_one_thread_and_no_device(monitor: Monitor) -> None:
    process = monitor()
    inherited = "len(os.listdir('/proc/self/fd'))"
    with_nvml = process(inherited)
    assert process(f"in_child({inherited!r})") == with_nvml - 2  # the device and our socket
    until(lambda: process("threads()") == 1)
    assert process("number(one), in_child('number(two) + 10 * holds()'), number(one)") == (1, 12, 1)
    take(process)


def test_a_fork_during_a_take_is_not_blocked(monitor: Monitor) -> None:
    process = monitor()
    release(process.process.pid)
    assert process("in_child('number(two)')") == 2
    tell(process.process.pid, "resume")


def test_what_can_not_be_made_again_is_a_refusal_and_stays_usable(monitor: Monitor) -> None:
    process = monitor()
    pid = process.process.pid
    assert process("made('nvmlDeviceGetMigDeviceHandleByIndex', one, 1)") == NOT_FOUND
    assert tell(pid, "status")["refusal"] == ""
    process("made('nvmlDeviceGetMigDeviceHandleByIndex', one, 0); 0")
    assert "nvmlDeviceGetMigDeviceHandleByIndex" in tell(pid, "release 100")["refusal"]
    assert process("holds(), in_child('holds()'), number(one)") == (1, 1, 1)


def test_the_use_by_nccl_is_left_to_the_driver(monitor: Monitor, tmp_path: Path) -> None:
    (source := tmp_path / "user.c").write_text("""int nvmlInit_v2(void), nvmlDeviceGetCount_v2(int *);
        int begin(void) { return -nvmlInit_v2(); }
        int count(void) { int gpus; return -nvmlDeviceGetCount_v2(&gpus) ?: gpus; }""")
    library = compile_c([source], tmp_path / "libnccl.so.9", "-shared", "-fPIC")
    process = monitor()
    assert process(f"nccl = ctypes.CDLL('{library}'); nccl.begin()") == 0
    release(process.process.pid)
    assert process("nccl.count(), holds()") == (8, 1)
    tell(process.process.pid, "resume")
    assert process("number(one)") == 1


def test_names_in_the_default_scope_work_without_a_dlopen(start: Start, variables: dict[str, str]) -> None:
    """cuda-python loads NVML only if it does not find them there."""
    assert start(**variables)("ours.nvmlInit_v2(), ours.nvmlDeviceGetCount_v2(word(0)), kept[0].value") == (
        0,
        0,
        8,
    )


def test_nvml_stays_loaded(monitor: Monitor) -> None:
    """Go's and Rust's bindings unload it, also without nvmlShutdown."""
    process = monitor()
    process("__import__('_ctypes').dlclose(nvml._handle)")
    take(process)


def test_the_setting_turns_it_all_off(monitor: Monitor) -> None:
    process = monitor(CWSNAP_NVML_DIRECT="1")
    assert process("ours.nvmlInit_v2(), threads(), in_child('holds()')") == (0, 1, 1)


def test_bad_commands_change_nothing(monitor: Monitor) -> None:
    process = monitor()
    pid = process.process.pid
    for line in ("", "release", "release ", "release -1", "release 1x", "release 9" + "9" * 30, "x" * 500):
        with pytest.raises((PluginRefusedError, PluginSilentError)):
            tell(pid, line)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.connect(str(control_socket(pid, "nvml")).replace("@", "\0"))
        assert tell(pid, "status") == {"version": 1, "busy": False, "refusal": ""}
    assert process("holds(), number(one)") == (1, 1)


@pytest.mark.parametrize("command", [("linked",), ("smi", "smi", "60000")], ids=["linked", "nvidia-smi-loop"])
def test_a_program_goes_on_with_other_gpus(
    program: Callable[..., subprocess.Popen[str]], node: Path, command: tuple[str, ...]
) -> None:
    process = program(*command)
    assert process.stdout is not None
    assert process.stdout.readline().split() == [command[0], fake_gpu.uuid(1), "41"]
    release(process.pid)
    assert not any(one.target.endswith("/device") for one in procfs.descriptors(process.pid))
    node.write_text("101 8")
    tell(process.pid, "resume")
    until(lambda: any(one.target.endswith("/device") for one in procfs.descriptors(process.pid)))
    if command == ("linked",):
        assert any(line.split() == ["linked", fake_gpu.uuid(101), "41"] for line in process.stdout)


def test_a_function_that_bypasses_us_is_a_refusal(program: Callable[..., subprocess.Popen[str]]) -> None:
    process = program("linked-newer")
    assert process.stdout is not None and process.stdout.readline()
    assert "nvmlDeviceGetFromTheFuture" in tell(process.pid, "status")["refusal"]
