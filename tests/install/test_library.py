"""cw-snapshot-torch in a training image: Python 3.10 and torch from conda-forge, no compiler, no root."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.install.roots import HERE, run
from tests.support.s3 import servers

pytestmark = [pytest.mark.root, pytest.mark.slow]

SOURCE = HERE.parents[1]
USER = pwd.getpwnam("nobody")
MOST_BYTES = 60_000_000
_HIDE = """
for folder in /usr/include /usr/local/include /usr/share/cargo; do
    if [ -d $folder ]; then mount -t tmpfs hidden $folder; fi
done
exec "$@"
"""


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """The user's home, with a Python in `conda`, and with a copy of the checkout, which may be private."""
    with tempfile.TemporaryDirectory(prefix="cw-test-", dir="/var/tmp") as made:
        folder = Path(made)
        where = ("-p", folder / "conda", "--override-channels", "-c", "conda-forge")
        run("micromamba", "create", "-qy", *where, "python=3.10", "pytorch-cpu")
        (folder / "checkout").mkdir()
        parts = ("LICENSE", "pyproject.toml", "native", "packaging", "src", "storage")
        run("cp", "-r", *(SOURCE / part for part in parts), folder / "checkout")
        shutil.copy(HERE / "library_job.py", folder)
        run("chmod", "-R", "a+rX", folder / "checkout", folder / "library_job.py")
        os.chown(folder, USER.pw_uid, USER.pw_gid)
        yield folder


def as_user(home: Path, *command: object) -> str:
    """Run a command without privileges, with no program on the PATH and no C header on the machine."""
    settings = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("PIP_")]
    settings += [f"{name}={value}" for name, value in servers.KEYS.items()]
    settings += ["AWS_EC2_METADATA_DISABLED=true", "GLOO_SOCKET_IFNAME=lo", "OMP_NUM_THREADS=1"]
    user = ["setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups"]
    bare = ["env", "-i", "PATH=/nonexistent", f"HOME={home}", *settings]
    return run("unshare", "--mount", "sh", "-ec", _HIDE, "sh", *user, *bare, *command, cwd=home)


def environment(home: Path, name: str) -> Path:
    """Return the Python of a new environment that has torch."""
    as_user(home, home / "conda/bin/python", "-m", "venv", "--system-site-packages", name)
    return home / name / "bin/python"


def size(folder: Path) -> int:
    return int(run("du", "--summarize", "--block-size=1", folder).split()[0])


@pytest.fixture(scope="module")
def wheel(home: Path) -> Path:
    """The wheel that the user builds from the checkout."""
    as_user(home, environment(home, "build"), "-m", "pip", "wheel", "--no-deps", "./checkout/packaging/torch")
    return next(home.glob("*.whl"))


def test_the_guides_first_example_resumes_and_little_is_added(home: Path) -> None:
    python = environment(home, "image")
    before = size(home / "image")
    as_user(home, python, "-m", "pip", "install", "./checkout/packaging/torch")
    added = size(home / "image") - before
    print(f"added {added / 1e6:.1f} MB")
    assert added <= MOST_BYTES

    guide = (SOURCE / "docs/guides/checkpoints.md").read_text()
    (home / "example.py").write_text(guide.split("```python\n")[1].partition("```")[0])
    job = (python, "library_job.py")
    assert "weight 250 after 250 steps" in as_user(home, *job, "guide", "example.py", "checkpoints", 250)
    assert "weight 450 after 250 steps" in as_user(home, *job, "guide", "example.py", "checkpoints", 450)

    as_user(home, *job, "imports")
    said = as_user(home, *job, "refusals")
    assert "cw_snapshot.take needs the full distribution, cw-snapshot" in said
    assert "`cw_snapshot.torch.init_repository(address)` only if" in said
    assert "with its extra `s3`" in said


def test_the_floors_suffice_and_the_command_verifies_the_result(
    home: Path, wheel: Path, tmp_path: Path
) -> None:
    project = tomllib.loads((SOURCE / "packaging/torch/pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["s3"]]
    floors = [
        text.replace(">=", "==") for text in wanted if "typing-extensions" not in text
    ]  # torch's is higher
    python = environment(home, "oldest")
    as_user(home, python, "-m", "pip", "install", "--only-binary=:all:", wheel, *floors, "botocore==1.36.0")
    job = (python, "library_job.py", "round_trip")
    assert "the same bits" in as_user(home, *job, "plain")
    assert "the same bits" in as_user(home, *job, "encrypted", "a passphrase")
    with servers.running(servers.moto(tmp_path)) as server:
        assert "the same bits" in as_user(home, *job, server.url("run"))
    as_root = shutil.copytree(home / "plain", tmp_path / "plain")
    run(Path(sys.executable).with_name("cw-snapshot"), "repo", "verify", "--read-data", "--repo", as_root)


def test_either_distribution_can_be_removed_from_beside_the_other(
    wheel: Path, wheel_from_git: Path, tmp_path: Path
) -> None:
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    pip = (tmp_path / "venv/bin/pip", "--quiet")
    ask = "import cw_snapshot.storage.format.native as n; print(n.LIBRARY._name)"

    def used() -> str:
        found = subprocess.check_output([tmp_path / "venv/bin/python", "-Ic", ask], text=True)
        return re.findall(r"site-packages/(\w+)", found)[0]

    run(*pip, "install", "--no-compile", wheel)
    assert used() == "cw_snapshot_torch"
    run(*pip, "install", "--no-deps", wheel_from_git)
    assert used() == "cw_snapshot"
    run(*pip, "uninstall", "--yes", "cw-snapshot-torch")
    assert used() == "cw_snapshot"
    run(*pip, "install", wheel)
    assert used() == "cw_snapshot"
    run(*pip, "uninstall", "--yes", "cw-snapshot")
    assert used() == "cw_snapshot_torch"
