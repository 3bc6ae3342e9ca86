"""Memory and files go back together (P17): real jobs, restored by hand at the default settings."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from tests.support.engine import eventually
from tests.support.users import PYTHON

pytestmark = pytest.mark.root
JOB = """
import os, sys, time
def gate(name):
    print(name, flush=True)
    while not os.path.exists(name + ".log"):
        time.sleep(0.02)
exec(sys.argv[1])
for n in range(9):
    if n in (3, 6):
        gate(f"at-{n}")
    exec(sys.argv[2])
print("done", flush=True)
"""
OPEN_ROWS = ("rows = open('rows.csv', 'a')", "print(n, file=rows, flush=True)")
CLOSED_ROWS = ("", "with open('rows.csv', 'a') as rows: print(n, file=rows)")
ALL_ROWS = [str(n) for n in range(9)]


@pytest.fixture
def lose_work(engine, lasting):
    """Take a job before its round 3, and end it before round 6."""
    shutil.chown(lasting, "nobody")
    (lasting / "job.py").write_text(JOB)

    def run(setup, each_round, *launcher):
        engine.job("job", [*launcher, PYTHON, "job.py", setup, each_round], "--user", "nobody", cwd=lasting)
        eventually("it waits", lambda: "at-3" in engine.log("job"))
        engine.take("job")
        (lasting / "at-3.log").touch()
        eventually("it has gone on", lambda: "at-6" in engine.log("job"))
        engine.ok("stop", "job")
        (lasting / "at-6.log").touch()

    return run


def finish(engine, *options):
    restored = engine.ok("restore", "job", *options)
    eventually("it has finished", lambda: "done" in engine.log("job"))
    return restored


def refusal(engine, *options):
    refused = engine.run("restore", "job", *options)
    assert refused.code == 3, refused.err
    return refused.err


@pytest.mark.smoke
def test_an_open_file_is_put_back_although_the_job_appends_to_it(engine, lasting, lose_work):
    (lasting / os.fsdecode(b"caf\xe9\n.txt")).write_text("a name that is not UTF-8")
    (lasting / "notes.txt").write_text("old")
    lose_work(*OPEN_ROWS)
    (lasting / "notes.txt").write_text("the owner's edit after the job's end")
    (lasting / os.fsdecode(b"caf\xe9\n.txt")).write_text("edited too")

    finish(engine)

    assert (lasting / "rows.csv").read_text().split() == ALL_ROWS


def test_a_changed_closed_file_refuses_the_restore_until_a_person_overrides_that(engine, lasting, lose_work):
    lose_work(*CLOSED_ROWS)

    for options in ((), ("--plan",)):
        assert f"{lasting}/rows.csv: the file was changed" in refusal(engine, *options)
    assert (lasting / "rows.csv").read_text().split() == ALL_ROWS[:6]

    assert f"{lasting}/rows.csv" in finish(engine, "--files", "rewind").err


def test_the_owner_declares_a_file_harmless(engine, lasting, lose_work):
    lose_work(*CLOSED_ROWS, "env", "CW_HARMLESS_FILES=samples:*.csv")

    finish(engine)

    assert (lasting / "rows.csv").read_text().split() == ALL_ROWS[:6] + ALL_ROWS[3:]


def test_rows_that_another_program_has_appended_are_not_cut_off(engine, lasting, lose_work):
    lose_work(*OPEN_ROWS)
    rows = lasting / "rows.csv"
    with rows.open() as opened, subprocess.Popen(["sleep", "60"], stdin=opened) as reader:
        try:
            assert "is using it" in refusal(engine)
        finally:
            reader.kill()
    with rows.open("a") as opened:
        print("theirs", file=opened)

    assert "changed after the job's end" in refusal(engine)
    assert rows.read_text().split() == [*ALL_ROWS[:6], "theirs"]


def test_another_known_job_excuses_a_change_in_its_own_place_only(engine, lasting, lose_work):
    writer = "import time\nfor n in range(9999): open(f'out/seed-27/{n}.txt', 'w'); time.sleep(0.1)"
    for folder in ("out", "out/seed-27"):
        (lasting / folder).mkdir()
        shutil.chown(lasting / folder, "nobody")
    engine.job(
        "other", [PYTHON, "-c", writer, "--output_dir", "out/seed-27"], "--user", "nobody", cwd=lasting
    )
    lose_work("os.mkdir('mine'); rows = open('mine/rows.csv', 'a')", OPEN_ROWS[1])
    engine.ok("restore", "job", "--plan")
    engine.ok("stop", "other")

    engine.ok("rm-job", "other")
    assert f"{lasting}/out/seed-27/" in refusal(engine)
