"""cw-snapshot-torch is complete, and gets along with cw-snapshot. test_library.py installs it for real."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from cw_snapshot._system.distribution import warn_if_library_is_hidden

SOURCE = Path(__file__).parents[2]
PACKAGE = SOURCE / "src/cw_snapshot"
PROJECT = SOURCE / "packaging/torch"
INSTALLED = " ".join(re.findall(r"(?m)^install\(.*", (PROJECT / "CMakeLists.txt").read_text()))
PARTS = [PACKAGE / name for name in re.findall(r"\$\{(?:package|source)\}/([\w.]+)", INSTALLED)]
FILES = [file for part in PARTS for file in (part.rglob("*.py") if part.is_dir() else [part])]
FRAMEWORKS = {"torch", "accelerate", "lightning", "peft", "safetensors", "torchtitan", "transformers"}
NEWER_THAN_3_10 = {
    *("datetime.UTC", "enum.StrEnum", "tomllib", "contextlib.chdir", "hashlib.file_digest"),
    *(f"typing.{name}" for name in ("Self", "Never", "NotRequired", "Required", "Unpack", "assert_never")),
}


def imported(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that are imported at run time, but for those behind a check of the version."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    skipped = isinstance(node, ast.If) and re.match(
        "TYPE_CHECKING|sys.version_info >=", ast.unparse(node.test)
    )
    for child in node.orelse if skipped else ast.iter_child_nodes(node):
        yield from imported(child)


def test_the_library_imports_only_itself_its_dependencies_and_python_3_10() -> None:
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
    declared = {
        Requirement(text).name.removesuffix("-cffi").replace("-", "_") for text in project["dependencies"]
    }
    own = tuple(f"cw_snapshot.{part.stem}." for part in PARTS)
    wrong = []
    for file in FILES:
        allowed = declared | sys.stdlib_module_names
        if file.is_relative_to(PACKAGE / "torch"):
            allowed |= FRAMEWORKS
        if file.name.startswith("s3") or file.name == "urls.py":
            allowed |= {"boto3", "botocore", "tenacity", "urllib3"}
        if file.parent.name == "clouds" and file.name.endswith("client.py"):  # the extras gcs and azure
            allowed |= {"azure", "google", "google_crc32c", "requests"}
        if file.name == "http_retries.py":  # all three extras
            allowed |= {"tenacity"}
        names = set(imported(ast.parse(file.read_text(), feature_version=(3, 10))))
        foreign = {name for name in names if not f"{name}.".startswith(own)}
        refused = {name for name in foreign if name.partition(".")[0] not in allowed}
        wrong += [f"{file.relative_to(PACKAGE)}: {name}" for name in refused | (names & NEWER_THAN_3_10)]
    assert len(FILES) > 100
    assert wrong == []


@pytest.mark.parametrize("full", ["", "first", "last"])
def test_the_full_package_is_used_wherever_it_is_on_the_path(tmp_path: Path, full: str) -> None:
    """`first` is the folder of cw-snapshot-torch, as after `pip install --target`."""
    for folder in ("first/cw_snapshot_torch", full) if full else ("first/cw_snapshot_torch",):
        (tmp_path / folder / "cw_snapshot").mkdir(parents=True)
        (tmp_path / folder / "cw_snapshot/__init__.py").touch()
        (tmp_path / folder / "cw_snapshot/part.py").write_text(f"print({folder!r})")
    shutil.copy(PROJECT / "finder.py", tmp_path / "first/cw_snapshot.py")
    command = [sys.executable, "-S", "-c", "import cw_snapshot.part"]
    said = subprocess.check_output(command, cwd=tmp_path, env={"PYTHONPATH": "first:last"}, text=True)
    assert said.strip() == (full or "first/cw_snapshot_torch")


@pytest.mark.parametrize("same", [True, False])
def test_a_hidden_library_of_another_version_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, same: bool
) -> None:
    version = metadata.version("cw-snapshot") if same else "99.0"
    (folder := tmp_path / f"cw_snapshot_torch-{version}.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Name: cw-snapshot-torch\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    warn_if_library_is_hidden()
    assert ("cw-snapshot-torch 99.0 is not used" in caplog.text) if not same else not caplog.text
