"""What README shows works."""

from __future__ import annotations

import importlib.util
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from cw_snapshot.lab import labs
from tests.support.engine import warnings_in

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.timeout(900)]

CHECKOUT = Path(__file__).resolve().parents[2]
DEMO = CHECKOUT / "examples" / "demo.py"


def without_the_checkout(printed: str) -> str:
    """Remove the checkout's paths from the one warning that rightly names them if the checkout is below /tmp:
    a job runs in that folder and maps its libraries. Other paths stay, also in that warning.
    """
    paths = re.compile(rf"{re.escape(str(CHECKOUT))}(/[^\s,;\]]*)?(?=[,;\]])")
    return re.sub(
        r"(?m)^warning: the snapshot lacks files in /tmp.*", lambda line: paths.sub("", line[0]), printed
    )


@pytest.mark.smoke
@pytest.mark.skipif(
    not importlib.util.find_spec("torch"),
    reason="torch is not installed; set-up installs it where snapshots can be taken",
)
@pytest.mark.quick("P5", "same-step")
def test_the_demo_ends_identical_and_leaves_nothing(tmp_path: Path) -> None:
    command = [sys.executable, DEMO, "--keep", tmp_path / "kept"]
    with subprocess.Popen(
        command, cwd=CHECKOUT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as demo:
        printed, _ = demo.communicate()
    lines = printed.splitlines()
    assert demo.returncode == 0, printed
    assert lines[-1] == "identical"
    assert warnings_in(printed) == []
    assert not re.search(r"0x[0-9a-f.]+p|/\w+/\w+/|--encrypt", without_the_checkout(printed)), (
        "no hexadecimal float, path or advice"
    )
    assert printed.index("its first line on n2: step") < printed.index("torchrun"), "a restore comes early"
    assert any(line.startswith("  tree 1: n2 -> n5") for line in lines), "moved alive"
    assert any(line.startswith("n1 -> n3: 10.") for line in lines), "restored on others"
    assert any(line.startswith("no step is lost") for line in lines)
    assert f"demo-{demo.pid}" not in [lab.name for lab in labs.list_labs()]


def test_a_demo_removes_what_a_killed_one_has_left(tmp_path: Path) -> None:
    gone = subprocess.Popen(["true"])
    gone.wait()
    labs.up(f"demo-{gone.pid}", 1, 1)
    try:
        code = "import demo; demo.clean_up(demo.Demo(__import__('pathlib').Path('.'), 1))"
        subprocess.run(
            [sys.executable, "-c", code], env={**os.environ, "PYTHONPATH": str(DEMO.parent)}, check=True
        )
        assert f"demo-{gone.pid}" not in [lab.name for lab in labs.list_labs()]
    finally:
        if f"demo-{gone.pid}" in [lab.name for lab in labs.list_labs()]:
            labs.down(f"demo-{gone.pid}")


@pytest.fixture
def demo_module(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The demo, with a clock that goes on by a minute whenever it sleeps."""
    spec = importlib.util.spec_from_file_location("demo_example", DEMO)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    clock = [0.0]
    sleeping = SimpleNamespace(monotonic=lambda: clock[0], sleep=lambda _: clock.append(clock.pop() + 60))
    monkeypatch.setattr(module, "time", sleeping)
    return module


def test_a_slow_training_is_awaited_and_one_that_hangs_is_not(
    demo_module: ModuleType, tmp_path: Path
) -> None:
    steps: list[str] = []

    def hour_is_over() -> bool:
        steps.append(f"0 {len(steps) + 1} 0x1p+0")
        (tmp_path / "losses.0").write_text("\n".join(steps))
        return len(steps) == 60

    demo = demo_module.Demo(tmp_path, 100)
    demo.wait("its end", tmp_path, hour_is_over)
    with pytest.raises(demo_module.DemoError, match="no step for 180 s"):
        demo.wait("its end", tmp_path, lambda: False)


def test_warnings_are_shown_and_progress_is_not(
    demo_module: ModuleType, capsys: pytest.CaptureFixture[str]
) -> None:
    files = "note: n3: created /dev/shm/a\nnote: n4: rewrote /dev/shm/b\n"
    demo_module.print_remarks(f"pausing the job ...\n{files}warning: a disk is full\n")
    assert capsys.readouterr() == ("restored 2 files of shared memory\n", "warning: a disk is full\n")


@pytest.mark.slow
def test_an_interrupted_demo_leaves_nothing(demo_module: ModuleType, tmp_path: Path) -> None:
    seen = demo_module.Demo(tmp_path, 0)
    files: set[Path] = set()
    with subprocess.Popen([sys.executable, DEMO, "--keep", tmp_path / "kept"]) as demo:
        seen.lab = f"demo-{demo.pid}"
        while not files:
            assert demo.poll() is None
            time.sleep(0.1)
            mapped = demo_module.shared_memory_files(seen.processes())
            # Wait for the training's files. If a take is killed, the next one removes its work folder.
            files = {file for file in mapped if not str(file).startswith("/dev/shm/cw-snapshot-")}
        demo.terminate()
        assert demo.wait() == 128 + signal.SIGTERM
    assert not (labs.FOLDER / seen.lab).exists()
    assert not [file for file in files if file.exists()]
