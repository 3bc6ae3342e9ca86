"""scripts/check_style.py lets the counts of three forms only fall."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

SCRIPT = runpy.run_path(str(Path(__file__).parents[3] / "scripts/check_style.py"))
WALRUS = "print(size := 1)\n"


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.baseline = folder / SCRIPT["BASELINE"]
        self.baseline.parent.mkdir()
        self.baseline.write_text("src/old.py 2 0 0\n")
        (folder / "src").mkdir()
        self.write("old.py", WALRUS * 2)

    def write(self, name: str, source: str) -> None:
        (self.folder / "src" / name).write_text(source)

    def check(self, *arguments: str) -> int:
        return SCRIPT["main"](list(arguments), self.folder)


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.parametrize(
    ("source", "form"),
    [
        (WALRUS, "`:=`"),
        ("a, b = 1, 2", "`a, b = x, y`"),
        ("found = 1", "vague name"),
        ("[1 for one in ()]", "vague name"),
        ("def f(*, it): ...", "vague name"),
    ],
)
def test_a_new_file_may_have_none(
    project: Project, capsys: pytest.CaptureFixture[str], source: str, form: str
) -> None:
    project.write("new.py", f"\n{source}")
    assert project.check() == 1
    assert f"src/new.py:2: {form} (1 in this file, 0 allowed)" in capsys.readouterr().err


def test_similar_forms_and_generated_files_pass(project: Project) -> None:
    project.write("new.py", "a, b = divmod(1, 2)\npair = 1, 2\nx.found = f(one=found)\ntext = 'a := b'\n")
    project.write("wire_pb2.py", WALRUS)
    assert project.check() == 0


def test_one_form_does_not_pay_for_another(project: Project) -> None:
    project.write("old.py", "found = 1\n")
    assert project.check() == 1


def test_a_fallen_count_passes_and_stays_down_once_lowered(project: Project) -> None:
    project.write("old.py", WALRUS)
    assert project.check() == 0
    assert project.baseline.read_text() == "src/old.py 2 0 0\n"
    assert project.check("--lower") == 0
    project.write("old.py", WALRUS * 2)
    assert project.check() == 1


def test_lowering_never_raises_and_keeps_the_line_of_a_moved_file(project: Project) -> None:
    (project.folder / "src/old.py").rename(project.folder / "src/moved.py")
    assert project.check("--lower") == 1
    assert project.baseline.read_text() == "src/old.py 2 0 0\n"
    project.baseline.write_text("src/moved.py 2 0 0\n")
    assert project.check() == 0


def test_lowering_sorts_and_drops_clean_and_deleted_files(project: Project) -> None:
    project.baseline.write_text("src/old.py 2 0 0\nsrc/gone.py 1 1 1\nsrc/clean.py 1 0 0\nsrc/a.py 0 0 5\n")
    project.write("clean.py", "")
    project.write("a.py", "it = 1")
    assert project.check("--lower") == 0
    assert project.baseline.read_text().splitlines()[1:] == ["src/a.py 0 0 1", "src/old.py 2 0 0"]


@pytest.mark.parametrize("line", ["src/old.py 9 0 0", "<<<<<<< HEAD"])
def test_a_badly_merged_baseline_fails(
    project: Project, capsys: pytest.CaptureFixture[str], line: str
) -> None:
    project.baseline.write_text(f"src/old.py 2 0 0\n{line}\n")
    assert project.check() == 2
    assert "style_baseline.txt:2" in capsys.readouterr().err
