"""`gpu-check`: its verdict, page and refusals. tests/root/test_gpu_check.py runs its steps."""

from __future__ import annotations

import json
import pkgutil
import signal
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.admin import gpu_check
from cw_snapshot.coordinator.admin.gpu_check import check
from cw_snapshot.coordinator.admin.gpu_check.other_gpu import equal_pair
from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import PART
from cw_snapshot.coordinator.admin.gpu_check.programs.gpu_job import allocation_sizes
from cw_snapshot.coordinator.admin.gpu_check.questions import QUESTIONS, CheckStep, answers
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from tests.support.cli.fixtures import Run

Work = Callable[[dict[str, object]], object]


def passes(facts: dict[str, object]) -> None:
    facts["result"] = "paused for 1.5 s"


def fails(_: object) -> None:
    raise StepFailedError("the driver said <no>")


def is_interrupted(_: object) -> None:
    signal.raise_signal(signal.SIGTERM)


@pytest.fixture
def steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Work | None]]:
    """The one step of each group; None if it is skipped. The others pass."""
    chosen: dict[str, Work | None] = {}

    def run_groups(options: check.GpuCheckOptions, _: object, verdicts: check.Verdicts) -> None:
        for group in verdicts.report.groups:
            verdicts.group = group
            work = chosen.get(verdicts.group, passes)
            verdicts.do(f"step of {verdicts.group}", work, options.limit, "" if work else "needs two GPUs")

    (tmp_path / "nvidia-smi").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(check, "_run_groups", run_groups)
    monkeypatch.chdir(tmp_path)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    yield chosen
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("work", "status", "line", "headline"),
    [
        (passes, 0, "ok    NCCL on all GPUs\n", "All checks pass"),
        (None, 20, "warn  NCCL on all GPUs: not checked\n        needs two GPUs", "1 warning"),
        (fails, 21, "step of gpus: the driver said <no>\n        fix: on several GPUs", "1 failure"),
        (is_interrupted, 4, "the check ended during this step: step of gpus", "2 warnings"),
    ],
)
def test_the_verdict(
    run: Run, steps: dict[str, Work | None], work: Work | None, status: int, line: str, headline: str
) -> None:
    steps["gpus"] = work
    done = run("gpu-check", "--only", "gpus", "--only", "gpu", "--work", ".", "--output", ".")
    assert done.code == status, done.err
    assert line in done.out and done.out.splitlines()[-1].startswith(headline)
    page = Path("cw-snapshot-gpu-check.html").read_text()
    assert f">{headline}</h1>" in page and "step of gpu: paused for 1.5 s" in page and "<no>" not in page
    with tarfile.open(next(Path().glob("gpu-check-*.tar.gz"))) as archive:
        assert archive.extractfile("gpu-check/verdict.html").read().decode() == page
    assert not list(Path().glob("cw-gpu-check-*"))


def test_json(run: Run, steps: dict[str, Work | None]) -> None:
    steps["gpu"] = fails
    document = run("gpu-check", "--json", "--work", ".", "--archive", "mine.tgz").json
    assert (document["exit_code"], document["page"]) == (21, None)
    assert [step["group"] for step in document["steps"]] == list(QUESTIONS)
    assert [one["severity"] for one in document["findings"]].count("refusal") == 1
    with tarfile.open(document["archive"]) as archive:
        assert json.load(archive.extractfile("gpu-check/check.json")).items() <= document.items()


@pytest.mark.usefixtures("steps")
@pytest.mark.parametrize(
    ("words", "status", "why"),
    [
        ("--nodes a,b", 2, "needs --cluster"),
        ("--nccl gone.so", 2, "does not exist"),
        ("--work gone", 2, "does not exist"),
        ("--work nvidia-smi", 2, "is not a folder"),
        ("--python /opt/typo/python", 2, "not a program"),
        ("--archive nvidia-smi", 2, "--force replaces it"),
        ("--only all", 2, "'all' is not one of"),
        ("--output gone/page.html", 2, "a folder that exists"),
        ("--output nvidia-smi", 3, "exists"),
        ("--archive gone/check.tgz", 2, "a folder that exists"),
    ],
)
def test_mistakes_are_refused_before_any_step(run: Run, words: str, status: int, why: str) -> None:
    done = run("gpu-check", *words.split())
    assert done.code == status and why in done.err and "step of" not in done.err


@pytest.mark.usefixtures("steps")
def test_it_needs_a_driver_and_root(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("nvidia-smi").unlink()
    assert run("gpu-check", "--json").json["code"] == "no-gpu-driver"
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert run("gpu-check").code == 9


@given(st.lists(st.sampled_from(["ok", "FAILED", "skipped", "not done"]), max_size=5))
@settings(max_examples=100, derandomize=True, deadline=None)
def test_a_group_passes_only_if_all_its_steps_have(verdicts: list[str]) -> None:
    own = [CheckStep("step", verdict, why="why", group="gpu") for verdict in verdicts]
    ((finding,),) = answers(["gpu"], [*own, CheckStep("other", "FAILED", group="nccl")]).values()
    assert (finding.severity is Severity.OK) == (set(verdicts) == {"ok"})
    assert (finding.severity is Severity.REFUSAL) == ("FAILED" in verdicts)


def test_a_long_reason_keeps_the_error_at_its_end() -> None:
    why = "the job has ended: Traceback\n" + "  File x.py, line 1\n" * 100 + "OSError: no libcuda"
    ((finding,),) = answers(["gpu"], [CheckStep("step", "FAILED", why=why, group="gpu")]).values()
    assert "the job has ended" in finding.evidence and finding.evidence.endswith("OSError: no libcuda")
    assert len(finding.evidence) < 450


@pytest.mark.parametrize(("machine", "fix"), [("ok", "CUDA graphs off"), ("FAILED", "first fix the failure")])
def test_no_feature_is_blamed_on_a_machine_that_has_failed(machine: str, fix: str) -> None:
    steps = [CheckStep("first", machine, group="machine"), CheckStep("later", "FAILED", group="graph")]
    assert fix in answers(["machine", "graph"], steps)["stacks"][0].fix


@pytest.mark.parametrize(
    ("visible", "pair"), [(None, "ac"), ("1,2,3", "cd"), ("GPU-d, GPU-a", "ad"), ("0,1", ""), ("", "")]
)
def test_the_other_gpu_is_of_the_same_model_and_visible(visible: str | None, pair: str) -> None:
    gpus = [GpuDevice(f"GPU-{letter}0", "L4" if letter == "b" else "H100", 1, 0, 1) for letter in "abcd"]
    assert "".join(gpu.uuid[4] for gpu in equal_pair(gpus, visible) or ()) == pair


def test_importing_all_modules_leaves_the_jobs_out() -> None:
    """The reference and the tests' fork server do that, and some jobs import torch or wandb."""
    assert "programs" not in [module.name for module in pkgutil.iter_modules(gpu_check.__path__)]


def test_the_job_allocates_as_a_training_does() -> None:
    sizes = allocation_sizes((16 << 30) + 1)
    assert sum(sizes) == 16 << 30 and len(sizes) < 100
    assert (min(sizes), max(sizes)) == (PART, 1 << 30)
