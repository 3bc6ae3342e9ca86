"""`checkpoint export` and `import`, and labels in all commands. tests/tensors/ tries the stock tools."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors.exchange import destination, name_check
from cw_snapshot.tensors.series import Series
from tests.support.cli.fixtures import Run
from tests.support.users import trail
from tests.tensors.arrays import cut


@pytest.fixture
def ids(run: Run, repository: Path) -> list[str]:
    """Three checkpoints of `run`. The first and the last have one label."""
    run("repo", "init")
    series = Series(repository, "run", EntryKind.CHECKPOINT)
    values = {"objects": {"step": 1}, "paths": {"model.w": ["model", "w"]}}
    made = []
    for number, label in enumerate(["step-1", "epoch=0:a/b", "step-1"]):
        pieces = dict(cut("model.w", np.arange(1000, dtype=np.float32) + number, 2))
        made.append(series.commit([series.write(0, pieces, values)], label).snapshot)
    return made


def test_out_and_in(run: Run, ids: list[str], state: Path, tmp_path: Path) -> None:
    for token, wanted in {
        "run": ids[2],
        "run:step-1": ids[2],
        "run:epoch=0:a/b": ids[1],
        ids[0]: ids[0],
    }.items():
        out = tmp_path / "out.pt"
        out.unlink(missing_ok=True)
        assert run("checkpoint", "export", token, str(out), "--to", "torch", "--json").json["id"] == wanted
    assert (trail(state)[-1]["action"], trail(state)[-1]["snapshot"]) == ("checkpoint-export", ids[0])
    done = run("checkpoint", "import", str(out), "back", "--json").json
    assert (done["form"], done["label"], done["tensor_bytes"]) == ("torch", "out.pt", 4000)
    assert (trail(state)[-1]["action"], trail(state)[-1]["snapshot"]) == ("checkpoint-import", done["id"])
    assert run("checkpoint", "export", "back:out.pt", str(tmp_path / "again"), "--to", "torch").code == 0
    assert (tmp_path / "again").read_bytes() == out.read_bytes()
    assert run("verify", "back:out.pt").code == 0
    assert run("checkpoint", "export", "run:nothing", str(tmp_path / "x"), "--to", "dcp").code == 6
    assert run("checkpoint", "export", "run", str(tmp_path / "x"), "--to", "dcp", "--prefix", "m").code == 2
    assert run("checkpoint", "import", str(tmp_path / "x"), "back").code == 3


def test_a_jobs_snapshot_is_no_checkpoint(run: Run, snapshot: str, tmp_path: Path) -> None:
    assert run("checkpoint", "export", snapshot, str(tmp_path / "x"), "--to", "dcp").code == 3
    assert "a snapshot" in run("checkpoint", "import", str(tmp_path / "x"), "llama").err


@pytest.mark.usefixtures("ids")
@pytest.mark.parametrize("form", ["dcp", "torch"])
def test_an_export_is_whole_or_absent_and_replaces_nothing(
    run: Run, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    (folder := tmp_path / "exports").mkdir()
    out = folder / "out"
    words = ("checkpoint", "export", "run", str(out), "--to", form)
    with monkeypatch.context() as patch:  # another program takes the name meanwhile
        patch.setattr(destination, "_sync", lambda *_: out.write_text("theirs"))
        assert "exists" in run(*words).err
    assert run(*words).code == 3 and out.read_text() == "theirs"
    out.unlink()
    for pack in (repository / "packs").rglob("*"):
        if pack.is_file():
            pack.write_bytes(bytes(pack.stat().st_size))
    assert run(*words).code == 7
    assert not list(folder.iterdir())


@pytest.mark.usefixtures("ids")
def test_names_that_nothing_vouches_for(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_check, "_ask_transformers", lambda *_: "this Python does not have it")
    (files := tmp_path / "files").mkdir()
    words = (
        "checkpoint",
        "export",
        "run",
        str(tmp_path / "out"),
        "--to",
        "pretrained",
        "--files",
        str(files),
    )
    assert "needs config.json" in run(*words).err
    (files / "config.json").write_text("{}")
    assert "--no-check" in run(*words).err
    assert "['model']" in run(*words, "--prefix", "net").err
    assert run(*words, "--no-check").code == 0
    (tmp_path / "out/optimizer.pt").touch()
    assert "optimizer.pt" in run("checkpoint", "import", str(tmp_path / "out"), "back").err
    assert run("checkpoint", "export", "back", str(tmp_path / "again"), "--to", "pretrained").code == 0


def test_every_command_takes_a_label(run: Run, ids: list[str], repository: Path, tmp_path: Path) -> None:
    assert ids[2] in run("show", "run:step-1").out
    assert run("pin", "run:step-1", "--json").json["pinned"] == [f"run/{ids[2]}"]
    assert ids[2] in run("unpin", "run:step-1").out
    run("repo", "init", "--repo", other := str(tmp_path / "other"))
    assert run("repo", "copy", "run:epoch=0:a/b", "--to-repo", other).code == 0
    assert Series(other, "run", None).ids() == [ids[1]]
    repeated = run("rm", "run:step-1")
    assert repeated.code == 2 and ids[0] in repeated.err and ids[2] in repeated.err
    assert run("rm", "run:epoch=0:a/b", "--json").json["deleted"] == [f"run/{ids[1]}"]
    assert [run("show", token).code for token in ("run:", ":x", "../x:y", "other:step-1")] == [6] * 4
    (repository / "snapshots/run" / ids[2]).write_bytes(b"damaged")
    assert run("show", "run:step-1").code == run("rm", "run:step-1").code == 7


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.usefixtures("ids")
def test_an_ordinary_user_needs_no_torch(run: Run, lasting: Path) -> None:
    assert run("checkpoint", "export", "run", str(lasting / "in.pt"), "--to", "torch").code == 0
    for path in (lasting, lasting / "in.pt"):
        os.chown(path, 65534, 65534)
    # The user may be unable to read this checkout, so root runs the commands first, which imports them.
    script = """
import os, sys
sys.modules["torch"] = None
from cw_snapshot.cli import main
def run(*words):
    sys.argv[1:] = [*words, "--repo", "repository"]
    assert main.run() == 0, words
def work(folder):
    os.chdir(folder)
    run("repo", "init")
    run("checkpoint", "import", "../in.pt", "mine")
    run("checkpoint", "export", "mine:in.pt", "out", "--to", "dcp")
os.mkdir("root")
work("root")
os.chdir("..")
os.setgid(65534)
os.setuid(65534)
os.mkdir("user")
work("user")
"""
    environment: dict[str, Any] = {"CW_SNAPSHOT_STATE_DIR": lasting / "state", "CW_SNAPSHOT_AUDIT_SOCKET": ""}
    environment["CW_SNAPSHOT_SOCKET"] = lasting / "no-agent"
    subprocess.run([sys.executable, "-c", script], cwd=lasting, env=environment, check=True)
    assert (lasting / "user/out/.metadata").stat().st_uid == 65534


def test_printed_names_are_accepted(run: Run, ids: list[str], repository: Path) -> None:
    (printed,) = run("pin", ids[1], "--json").json["pinned"]
    for token, wanted in {printed: ids[1], f"run:{ids[0]}": ids[0], "run:latest": ids[2]}.items():
        assert run("pin", token, "--json").json["pinned"] == [f"run/{wanted}"]
        assert run("unpin", token).code == 0
    assert Series(repository, "run", None).find(printed).snapshot == ids[1]
    assert [run("rm", token).code for token in ("run/", f"other/{ids[0]}", "../x", "run/2")] == [6, 6, 6, 2]
    (repository / "bad/run").mkdir(parents=True)
    (repository / "bad/run" / ids[2]).touch()
    assert run("rm", "run:latest").code == 2
    assert run("rm", printed, "--json").json["deleted"] == [printed]


@pytest.mark.usefixtures("ids")
def test_an_export_keeps_private_files_private(run: Run, tmp_path: Path) -> None:
    files = tmp_path / "files"
    files.mkdir()
    (tmp_path / "secret").write_text("{}")
    (files / "config.json").symlink_to("../secret")
    model = ("pretrained", "--no-check", "--files", str(files))
    refused = run("checkpoint", "export", "run", str(tmp_path / "out"), "--to", *model)
    assert refused.code == 3 and "--follow-links" in refused.err
    for form in (["torch"], ["dcp"], [*model, "--follow-links"]):
        for mode, readers in {
            0o700: [],
            0o750: [f"--readers={os.getgid()}"],
            0o755: ["--readers=all"],
        }.items():
            out = tmp_path / f"{form[0]}{mode}"
            assert run("checkpoint", "export", "run", str(out), "--to", *form, *readers).code == 0
            for path in (out, *out.glob("*")):
                assert path.stat().st_mode & 0o777 == (mode if path.is_dir() else mode & 0o666)


@pytest.mark.usefixtures("ids")
def test_what_killed_exports_have_left(run: Run, repository: Path, tmp_path: Path) -> None:
    folder = tmp_path / "exports"
    folder.mkdir()
    script = """
import sys
from cw_snapshot.tensors.exchange.exporting import export_checkpoint
export_checkpoint(sys.argv[1], "run", "out", to="dcp", progress=lambda *_: input("waits\\n"))
"""
    words = ("checkpoint", "export", "run", str(folder / "out"), "--to", "torch")
    command = [sys.executable, "-c", script, repository]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.readline()
        (hidden,) = folder.iterdir()
        assert run(*words).code == 0 and list(hidden.rglob("*.distcp")), "it still runs"
        other.kill()
    of_an_older_release = (folder / "out").rename(folder / ".out.unfinished-0123abcd")
    assert of_an_older_release.name in run(*words).err
    assert set(folder.iterdir()) == {of_an_older_release, folder / "out"}
