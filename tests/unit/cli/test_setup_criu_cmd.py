"""`setup-criu` installs only what it has verified. tests/install runs it with a real release."""

from __future__ import annotations

import hashlib
import io
import tarfile
import threading
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest
import zstandard

from cw_snapshot.snapshot import native
from cw_snapshot.snapshot.criu import binary, packages
from tests.support.cli.fixtures import Run

LOADER = str(native.loader_in(Path()))
FILES = [
    LOADER,
    "criu",
    "nft",
    "packages.txt",
    "usr/sbin/criu",
    "usr/lib/python3/dist-packages/pycriu/__init__.py",
]


@pytest.fixture
def folder(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Where criu goes, on a machine without one."""
    monkeypatch.setenv("CW_SNAPSHOT_CRIU_BUNDLE", str(tmp_path / "lib/criu"))
    monkeypatch.setattr(binary, "search_path", lambda: [str(tmp_path / "bin")])
    monkeypatch.setattr(packages, "search_path", binary.search_path)
    binary.find_criu.cache_clear()
    yield tmp_path / "lib/criu"
    binary.find_criu.cache_clear()


def publish(where: Path, files: list[str] = FILES, version: str = "4.1") -> Path:
    script, bundle = f"#!/bin/sh\necho Version: {version}\n".encode(), where / "release.tar.zst"
    with zstandard.open(bundle, "wb") as file, tarfile.open(fileobj=file, mode="w|") as archive:
        for name in files:
            member = tarfile.TarInfo(f"top/lib/cw-snapshot/criu/{name}")
            member.size, member.mode = len(script), 0o755
            archive.addfile(member, io.BytesIO(script))
    (where / "SHA256SUMS").write_text(f"{'0' * 64}  other\n{checksum(bundle)}  {bundle.name}\n")
    return bundle


def checksum(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def test_installs_once_unless_forced(run: Run, folder: Path, tmp_path: Path) -> None:
    assert run("setup-criu", str(publish(tmp_path)), "--json").json["installed"]
    newer = str(publish(tmp_path, version="4.2"))
    assert not run("setup-criu", newer, "--json").json["installed"]
    binary.find_criu.cache_clear()
    assert run("setup-criu", newer, "--force", "--json").json["criu_version"] == "4.2"
    assert native.tool("nft", str(tmp_path)) == str(folder / "nft")
    (tmp_path / "busybox").touch(0o755)
    (tmp_path / "nft").symlink_to("busybox")
    assert native.tool("nft", str(tmp_path)) == str(folder / "nft")
    (tmp_path / "nft").unlink()
    (tmp_path / "nft").touch(0o755)
    assert native.tool("nft", str(tmp_path)) == str(tmp_path / "nft")


@pytest.mark.parametrize(
    ("files", "version", "said"),
    [
        (FILES[1:], "4.2", "has no criu for"),
        ([*FILES, "../../x"], "4.2", "unexpected"),
        (FILES, "", "not start"),
    ],
)
def test_a_bad_bundle_leaves_the_old_criu(
    run: Run, folder: Path, tmp_path: Path, files: list[str], version: str, said: str
) -> None:
    run("setup-criu", str(publish(tmp_path)))
    before = sorted(folder.parent.rglob("*"))
    assert said in run("setup-criu", "--force", str(publish(tmp_path, files, version))).err
    assert sorted(folder.parent.rglob("*")) == before
    assert "4.1" in (folder / LOADER).read_text()


def test_nothing_is_installed_unverified(run: Run, folder: Path, tmp_path: Path) -> None:
    bundle = publish(tmp_path)
    bundle.write_bytes(b"<html>")
    assert "wrong checksum" in run("setup-criu", str(bundle)).err
    assert "not a bundle" in run("setup-criu", str(bundle), "--sha256", checksum(bundle)).err
    (publish(tmp_path).parent / "SHA256SUMS").unlink()
    assert "--sha256" in run("setup-criu", str(bundle)).err
    assert not folder.exists()


def test_a_foreign_folder_is_kept(run: Run, folder: Path, tmp_path: Path) -> None:
    (folder / "thesis").mkdir(parents=True)
    assert "holds other files" in run("setup-criu", str(publish(tmp_path))).err
    assert (folder / "thesis").exists()


def test_from_a_url(run: Run, folder: Path, tmp_path: Path) -> None:
    bundle = publish(tmp_path)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/{bundle.name}"
            assert "plain HTTP" in run("setup-criu", url).err
            assert "HTTP Error 404" in run("setup-criu", f"{url}x", "--sha256", checksum(bundle)).err
            assert run("setup-criu", url, "--sha256", checksum(bundle)).code == 0
        finally:
            server.shutdown()
    assert (folder / "usr/sbin/criu").exists()


def programs(tmp_path: Path, **scripts: str) -> Path:
    """Make these the machine's only programs. Return the file to which each appends its arguments."""
    (tmp_path / "bin").mkdir(exist_ok=True)
    for name, script in scripts.items():
        path = tmp_path / "bin" / name.replace("_", "-")
        path.write_text(f'#!/bin/sh\nPATH=/usr/bin:/bin\necho "$*" >>{tmp_path}/calls\n{script}\n')
        path.chmod(0o755)
    return tmp_path / "calls"


@pytest.mark.parametrize("manager", ["apt_get", "dnf"])
def test_a_new_enough_criu_comes_from_the_package_manager(
    run: Run, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, manager: str
) -> None:
    """The real apt runs in scripts/setup and in tests/install/test_pip.py."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    (pycriu := tmp_path / "lib/pycriu").mkdir(parents=True)
    (pycriu / "rpc_pb2.py").touch()
    install = f'case "$*" in *criu*) mv {tmp_path}/bin/not-yet {tmp_path}/bin/criu;; esac'
    others = {
        "not_yet": "echo Version: 4.1.1",
        "apt_cache": "echo '  Candidate: 4.1.1-1'",
        "ip": "",
        "nsenter": "",
    }
    calls = programs(tmp_path, **others, **{manager: install})
    done = run("setup-criu", "--json")
    assert (done.json["installed"], done.json["criu"]) == (True, str(tmp_path / "bin/criu")), done.err
    assert "nftables criu" in calls.read_text() and "iproute" not in calls.read_text()
    assert not folder.exists()


def test_a_failing_or_missing_package_manager_is_named(
    run: Run, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert "neither apt-get nor dnf" in run("setup-criu").err
    programs(tmp_path, apt_get="echo 'E: no route to the mirror'; exit 100")
    done = run("setup-criu")
    assert done.code == 3 and "no route to the mirror" in done.err and "bundle" in done.err
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert "sudo" in run("setup-criu").err
    assert not folder.exists()
