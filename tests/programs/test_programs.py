"""Real programs, taken in mid-work and restored on another node. scripts/programs installs and runs them."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cw_snapshot.lab import labs
from tests.criu_variants import Variant
from tests.engine import Done, Engine, require_criu
from tests.programs import table
from tests.programs.catalog import PROGRAMS, Program
from tests.programs.trial import Trial, version_of

pytestmark = [pytest.mark.slow, pytest.mark.lab, pytest.mark.timeout(1200)]


@pytest.fixture
def row(program: Program) -> Iterator[table.Row]:
    """The program's row. It goes into the page that PROGRAMS_TABLE names, even if the test fails."""
    made = table.Row(program.name, version_of(program), program.doing, program.how)
    yield made
    if page := os.environ.get("PROGRAMS_TABLE"):
        table.record(Path(page), made)


@pytest.fixture
def trials(criu_variant: Variant) -> Iterator[list[Trial]]:
    """A run to take and one to leave alone. They work outside /tmp, as if on a shared filesystem."""
    require_criu(criu_variant)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="programs", dir="/var/tmp")))
        folder.chmod(0o755)
        engine, name = Engine(folder, criu_variant), f"test{os.getpid()}"
        lab = labs.up(name, 3, 1)[0]
        stack.callback(labs.down, name)
        engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
        made = [Trial(engine, lab, "job", "n1"), Trial(engine, lab, "plain", "n3")]
        for trial in made:
            stack.callback(trial.clean_up)
        yield made


def assert_refused(done: Done, words: str) -> None:
    assert done.code == 3 and words in done.err, done.err


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda p: p.job.split()[1] + "-stop" * p.stop)
def test_it_goes_on_on_another_node(program: Program, row: table.Row, trials: list[Trial]) -> None:
    job, undisturbed = trials
    job.start(program)
    job.wait_steps(20)

    row.result = "**not taken**"
    report = job.engine.ok("take", job.name, "--json", *["--stop"] * program.stop).json
    findings = [finding for facts in report["node_facts"].values() for finding in facts["findings"]]
    print(*findings, sep="\n")
    row.findings = ", ".join(sorted({f"`{finding['code']}`" for finding in findings})) or "none"

    row.result = "**harmed by the take**"
    if not program.stop:
        job.wait_steps(20)
        job.kill()
    job.wait_end()
    before = job.results()
    job.remove_local_files()

    row.result = "**not restored**"
    job.node = "n2"
    restore = job.engine.run("restore", f"latest:{job.name}", "--nodes", job.node, *program.restore)
    if program.restore_refused:
        assert_refused(restore, program.restore_refused)
        assert findings
        row.result = "**restore refused**, as the take warned"
        return
    assert restore.code == 0, restore.err

    row.result = "**fails after the restore**"
    job.wait_steps(program.steps)
    job.end_after(0)
    job.wait_success()
    after = job.results()[len(before) :]

    row.result = "**results not confirmed**"
    undisturbed.end_after(max(before[-1][0], after[-1][0]))
    undisturbed.start(program)
    undisturbed.wait_success()
    expected, resumed = undisturbed.results(), after[0][0]
    assert (resumed == len(before)) if program.stop else (20 <= resumed < len(before))
    assert before == expected[: len(before)]
    assert after == expected[resumed : resumed + len(after)]
    row.result = "works"
