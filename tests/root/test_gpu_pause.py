"""What a GPU job's pause must not contain: a real criu, and stand-ins for the driver and NVML."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.cli.base.take_output import gpu_lines
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.shadows import vm_flags
from tests.support import fake_gpu
from tests.support.engine import Engine, whole_lines

pytestmark = pytest.mark.root

_MADV_WIPEONFORK = 18


@pytest.fixture
def command(engine: Engine, tmp_path: Path) -> Iterator[list[str | Path]]:
    """That of a job on a machine whose driver and nvidia-smi note their calls in the file `journal`."""
    machine = fake_gpu.Machine(tmp_path / "machine", 1)
    machine.show({0: 100})
    journal, smi = tmp_path / "journal", tmp_path / "machine/nvidia-smi"
    smi.write_text(smi.read_text().replace("\n", f"\necho nvidia-smi >> {journal}\n", 1))
    engine.environment |= machine.environment | {"FAKE_CUDA_JOURNAL": str(journal)}
    with fake_gpu.device(Path(f"/dev/nvidia-cw-pause-{os.getpid()}")) as device:
        yield [machine.fakes["job"], device, str(fake_gpu.KIB), "20000"]
        engine.clean_up()


def test_no_nvidia_smi_and_no_page_walk(engine: Engine, command: list[str | Path], tmp_path: Path) -> None:
    engine.job("gpus", command)
    engine.wait_lines("gpus", 1)
    report = engine.take("gpus", "--gpu")
    calls = [line.split()[0] for line in whole_lines((tmp_path / "journal").read_text())]
    assert "nvidia-smi" in calls and "nvidia-smi" not in calls[calls.index("lock") :]
    assert report["criu"]["smaps_real"] == 0


def test_a_stopped_jobs_times_include_the_copy(engine: Engine, command: list[str | Path]) -> None:
    engine.job("gpus", command)
    engine.wait_lines("gpus", 1)
    times = engine.take("gpus", "--gpu", "--stop")["pause_parts_seconds"]
    assert times["went"] == 0 < times["locked"] < times["held"] < times["stopped"] < times["shadowed"]
    (line,) = gpu_lines(times, kept=False)
    assert "to the host" in line and "back" not in line


@pytest.mark.slow
@pytest.mark.parametrize("advice", [mmap.MADV_DONTFORK, _MADV_WIPEONFORK])
def test_a_copy_that_no_fork_gets(engine: Engine, command: list[str | Path], advice: int) -> None:
    """The take expects plain memory, notices its mistake in the pause, and reads the copy there."""
    engine.job("gpus", ["env", f"FAKE_CUDA_COPY_ADVICE={advice}", *command])
    engine.wait_lines("gpus", 1)
    engine.take("gpus", "--gpu", "--stop")
    before = len(engine.log("gpus"))
    engine.restore("latest:gpus")
    fake_gpu.assert_undisturbed(engine.wait_lines("gpus", before + 2))


def test_which_new_mappings_need_a_walk(tmp_path: Path) -> None:
    with mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE) as unforked:
        unforked.madvise(mmap.MADV_DONTFORK)
        known = vm_flags.inspect_mappings(os.getpid())
        with mmap.mmap(-1, 1 << 30, mmap.MAP_PRIVATE):
            info = vm_flags.carry_over(known, procfs.mappings(os.getpid()))
    assert info and info.stopped_only == known.stopped_only != set()
    assert any(end - start >= 1 << 30 for start, end in info.guessed)
    info = vm_flags.carry_over(known, procfs.mappings(os.getpid()))
    assert info and info.stopped_only < known.stopped_only
    (tmp_path / "file").write_text("new")
    with (tmp_path / "file").open("r+b") as file, mmap.mmap(file.fileno(), 0):
        assert vm_flags.carry_over(known, procfs.mappings(os.getpid())) is None
