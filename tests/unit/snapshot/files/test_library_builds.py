"""What snapshots can and can't put into a standby folder."""

from __future__ import annotations

import mmap
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot import native
from cw_snapshot.snapshot.files.container.changes_format import ChangesUnreadableError
from cw_snapshot.snapshot.files.container.standby_libraries import RestoredStandbyLibraries, stored_builds
from cw_snapshot.snapshot.files.library_builds import (
    MAX_BUILD_BYTES,
    MAX_BUILDS_PER_OWNER,
    LibraryBuilds,
    TooManyBuildsError,
    build_name,
)
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot

LIBRARY = "libcwnccl.so"
GOOD = {"folder": "/cws", "name": build_name({LIBRARY: b"good"}), "sizes": {LIBRARY: 4}}


def offered(folder: Path, content: bytes = b"ours") -> LibraryBuilds:
    for name in ("state", "cws", "native"):
        (folder / name).mkdir(exist_ok=True)
    (folder / "native" / LIBRARY).write_bytes(content)
    LibraryBuilds.publish(folder / "state", folder / "cws", folder / "native")
    return LibraryBuilds.mounted_at(folder / "state", folder / "cws", ContainerRoot(os.getpid()))


def contents(folder: Path) -> set[bytes]:
    return {path.read_bytes() for path in folder.glob(f"cws/builds/*/{LIBRARY}")}


@pytest.mark.parametrize("stream", [b"good", b"evil", b"goo", b"good, and more"])
def test_only_a_builds_own_content_gets_its_name(tmp_path: Path, stream: bytes) -> None:
    offered(tmp_path)
    metadata = {"libraries": [GOOD | {"folder": str(tmp_path / "cws")}]}
    records = [FileRecord(1, str(tmp_path / "cws" / LIBRARY), os.O_RDONLY, 0, 4, 0o755)]

    def pour(_: FileRecord, fd: int) -> None:
        os.pwrite(fd, stream, 0)

    libraries = RestoredStandbyLibraries(metadata, records, ContainerRoot(os.getpid()), tmp_path / "state")
    if stream == b"good":
        libraries.supply(pour)
        assert Path(libraries.moved[records[0].path]).read_bytes() == b"good"
    else:
        with pytest.raises(ChangesUnreadableError):
            libraries.supply(pour)
        assert contents(tmp_path) == {b"ours"}


def test_rccls_name_leads_to_the_net_plugin_and_is_no_part_of_a_build(tmp_path: Path) -> None:
    for name in ("state", "cws"):
        (tmp_path / name).mkdir()
    LibraryBuilds.publish(tmp_path / "state", tmp_path / "cws", native.native_dir())
    name = native.rccl_net_plugin().name
    assert (tmp_path / "cws" / name).samefile(tmp_path / "cws" / native.net_plugin().name)
    assert not list(tmp_path.glob(f"cws/builds/*/{name}"))


def test_a_folder_that_no_agent_offers_is_not_written(tmp_path: Path) -> None:
    offered(tmp_path)
    assert (
        LibraryBuilds.mounted_at(tmp_path / "state", tmp_path / "native", ContainerRoot(os.getpid())) is None
    )


def test_an_owner_has_a_share_while_their_containers_live(tmp_path: Path) -> None:
    builds = offered(tmp_path)

    def add(text: str, pid: int, owner: str) -> bool:
        return builds.claim(build_name(files := {LIBRARY: text.encode()}), pid, owner, files)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as container:
        assert all(add(str(n), container.pid, "uid:1") for n in range(MAX_BUILDS_PER_OWNER))
        with pytest.raises(TooManyBuildsError):
            add("more", container.pid, "uid:1")
        assert add("ours", container.pid, "uid:1") and add("theirs", os.getpid(), "uid:2")
    assert add("more", os.getpid(), "uid:1")
    assert contents(tmp_path) == {b"ours", b"theirs", b"more"}


def test_an_agents_build_stays_while_it_is_mapped(tmp_path: Path) -> None:
    offered(tmp_path)
    with (tmp_path / "cws" / LIBRARY).open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
        offered(tmp_path, b"next")
        shutil.rmtree(tmp_path / "state")
        offered(tmp_path, b"third")
        assert contents(tmp_path) == {b"ours", b"third"}
    offered(tmp_path, b"third")
    assert contents(tmp_path) == {b"third"} == {(tmp_path / "cws" / LIBRARY).read_bytes()}


@pytest.mark.parametrize(
    "wrong", [{"name": "../x"}, {"sizes": {"../cw-standby": 1}}, {"sizes": {LIBRARY: MAX_BUILD_BYTES + 1}}]
)
def test_a_snapshot_chooses_neither_paths_nor_any_size(wrong: dict) -> None:
    with pytest.raises(ChangesUnreadableError):
        stored_builds({"libraries": [GOOD | wrong]})


VALUES = st.recursive(
    st.none() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from([LIBRARY, *GOOD]), inner),
    max_leaves=5,
)


@settings(derandomize=True, deadline=None, max_examples=60)
@given(st.sampled_from(list(GOOD)), VALUES)
def test_any_list_is_read_or_refused(key: str, value: object) -> None:
    for listed in (value, [GOOD | {key: value}]):
        with suppress(ChangesUnreadableError):
            for build in stored_builds({"libraries": listed}):
                assert build.sizes.keys() == {LIBRARY} and build.name == GOOD["name"]


@pytest.mark.parametrize("planted", ["builds", "builds/.draft"])
def test_nothing_is_changed_through_a_planted_link(tmp_path: Path, planted: str) -> None:
    """A container's root can plant one where `:ro` was forgotten."""
    elsewhere = tmp_path / "elsewhere"
    for name in ("data", "0" * 64):
        (elsewhere / name).mkdir(parents=True)
    (tmp_path / "cws" / planted).parent.mkdir(parents=True)
    (tmp_path / "cws" / planted).symlink_to(elsewhere)
    offered(tmp_path)
    assert sorted(os.listdir(elsewhere)) == ["0" * 64, "data"]
    assert contents(tmp_path) == {b"ours"}
