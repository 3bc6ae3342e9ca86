"""The readers of an import, with damaged and hostile files. No torch is needed."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import struct
import zipfile
from collections import Counter, OrderedDict, deque
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors import host_memory
from cw_snapshot.tensors.exchange import dcp_folder, importing, inputs, stored
from cw_snapshot.tensors.exchange.archives import ArchiveWriter, read_archive
from cw_snapshot.tensors.exchange.boxes import check_cover
from cw_snapshot.tensors.exchange.errors import NotConvertibleError
from cw_snapshot.tensors.exchange.exporting import FORMS, export_checkpoint
from cw_snapshot.tensors.exchange.importing import import_checkpoint
from cw_snapshot.tensors.exchange.inputs import FileShard, FileTensor, InputFile
from cw_snapshot.tensors.layout import Piece
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import write_rank
from tests.tensors.arrays import CountingBackend, cut

WEIGHT = np.arange(24, dtype=np.float32).reshape(4, 6)
CONFIG = {"tuple": [{"tuple": ["config.json", {"bytes": "e30="}]}]}
VALUES = {
    "a": [1, 1 << 60, 0.5, b"x", {2}, range(3), deque([1], 2), Counter("ab"), OrderedDict(k=(None,))],
    2: (np.arange(3), np.int8(1), datetime(2020, 1, 1, tzinfo=UTC), Path("p"), bytearray(b"y"), 1j),
}
EDITS = st.lists(
    st.tuples(st.integers(0, 1 << 16), st.integers(0, 3), st.binary(max_size=3)), min_size=1, max_size=3
)


def new_repository(folder: Path) -> Repository:
    (folder / "repository").mkdir()
    return Repository.init(open_backend(folder / "repository"))


def save(repository: Repository, objects: dict[str, Any]) -> None:
    series = Series(repository, "run", EntryKind.CHECKPOINT)
    values = {"objects": objects, "paths": {"model.w": ["model", "w"]}}
    series.commit([series.write(0, dict(cut("model.w", WEIGHT, 2)), values)], "one")


@pytest.fixture(scope="module")
def exports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("exports")
    save(repository := new_repository(folder), {"pretrained_files": CONFIG, "step": 3})
    for form in FORMS:
        export_checkpoint(repository, "run", folder / form, to=form, check=form != "pretrained")
    return folder


def archive(path: Path, pickled: bytes, **storages: bytes) -> Path:
    with path.open("wb") as file:
        writer = ArchiveWriter(file)
        for name, data in {
            "data.pkl": pickled,
            **{f"data/{key}": one for key, one in storages.items()},
        }.items():
            writer.add(name, data)
        writer.finish()
    return path


def read_all(path: Path) -> dict[str, Any] | None:
    """Do all of an import but store it. Return the entries, or None if the import is refused."""
    with suppress(CwError, NotConvertibleError):
        found = importing._read(path, False, [])
        tensors = {name: one for name, one in found.flat.entries.items() if isinstance(one, FileTensor)}
        values = importing._manifest_values(found, sum(map(len, tensors.values())))
        json.dumps(values, allow_nan=False)
        return values["objects"] | {name: one[: 1 << 20].tobytes() for name, one in tensors.items()}
    return None


def edited(data: bytes, edits: list[tuple[int, int, bytes]]) -> bytes:
    for at, length, new in edits:
        start = at % (len(data) + 1)
        data = data[:start] + new + data[start + length :]
    return data


def refused(code: str, path: Path, **options: Any) -> str:
    (place := path.with_name(f"for-{path.name}")).mkdir()
    repository = new_repository(place)
    with pytest.raises(CwError) as caught:
        import_checkpoint(repository, "run", path, **options)
    assert caught.value.code == code and not repository.list_snapshots()
    shutil.rmtree(place)
    return "\n".join([str(caught.value), *caught.value.evidence])


def fuzz(exports: Path, examples: int) -> None:
    scratch = exports / f"scratch-{examples}"
    shutil.copytree(exports, scratch, ignore=shutil.ignore_patterns("scratch-*"))
    right = read_all(exports / "torch")
    assert right and right == read_all(exports / "dcp") and right["model.w"] == WEIGHT.tobytes()
    own = bytes(read_archive(InputFile(exports / "torch").whole)["data.pkl"].read())
    pickles = [own, pickle.dumps(VALUES, 2), pickle.dumps(VALUES, 4)]
    assert all(read_all(archive(scratch / "p", one, **{"0": WEIGHT.tobytes()})) for one in pickles)

    @seed(1)
    @settings(max_examples=examples, deadline=None, database=None)
    @given(EDITS)
    def check(edits: list[tuple[int, int, bytes]]) -> None:
        for one in pickles:  # with a right checksum, so that the damage reaches the parser
            read_all(archive(scratch / "p", edited(one, edits), **{"0": WEIGHT.tobytes()}))
        for name in ("torch", "dcp/__0_0.distcp", "dcp/.metadata", "pretrained/model.safetensors"):
            data = (exports / name).read_bytes()
            near = [(at % 200, *rest) for at, *rest in edits] if "safetensors" in name else edits
            (scratch / name).write_bytes(edited(data, near))
            found = read_all(scratch / name.partition("/")[0])
            (scratch / name).write_bytes(data)
            if name in ("torch", "dcp/__0_0.distcp"):  # the others have no checksums
                assert found in (None, right)

    check()


def test_damaged_files_are_refused_or_read_right(exports: Path) -> None:
    fuzz(exports, 40)


@pytest.mark.slow
def test_many_damaged_files(exports: Path) -> None:
    fuzz(exports, 3000)


@pytest.mark.parametrize(
    "name", ["torch", "dcp/__0_0.distcp", "dcp/.metadata", "pretrained/model.safetensors"]
)
def test_a_truncated_file(exports: Path, tmp_path: Path, name: str) -> None:
    shutil.copytree(exports, copy := tmp_path / "copy", ignore=shutil.ignore_patterns("scratch-*"))
    os.truncate(copy / name, (copy / name).stat().st_size - 5)
    assert name in refused("import-damaged", copy / name.partition("/")[0])


def test_a_flipped_bit_in_a_tensor(exports: Path, tmp_path: Path) -> None:
    data = (exports / "torch").read_bytes()
    (tmp_path / "file").write_bytes(data.replace(WEIGHT.tobytes(), (WEIGHT + (WEIGHT == 5)).tobytes()))
    assert "checksum" in refused("import-damaged", tmp_path / "file")


class MakesFolder:
    def __init__(self, path: Path) -> None:
        self.path = str(path)

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (self.path,)


def test_no_code_runs(tmp_path: Path) -> None:
    code = MakesFolder(proof := tmp_path / "proof")
    file = archive(tmp_path / "file", pickle.dumps({"step": 1, "deep": {"code": (code,)}}, 2))
    assert "deep.code: posix.mkdir" in refused("unsupported-entries", file)
    done = import_checkpoint(new_repository(tmp_path), "run", file, skip_unsupported=True)
    assert done.left_out == ("deep.code: posix.mkdir",)
    unused = pickle.dumps(code, 2)[:-1] + pickle.POP + pickle.dumps({"step": 1}, 2)
    assert "posix.mkdir" in refused("import-refused", archive(file, unused), skip_unsupported=True)
    (tmp_path / "dcp").mkdir()
    (tmp_path / "dcp/.metadata").write_bytes(pickle.dumps(code))
    assert ".metadata: posix.mkdir" in refused("unsupported-entries", tmp_path / "dcp", skip_unsupported=True)
    assert not proof.exists()


def test_bombs(tmp_path: Path) -> None:
    doubled: Any = ()
    for _ in range(60):
        doubled = (doubled, doubled)
    itself: list[Any] = []
    itself.append(itself)
    as_key = b"\x80\2}" + pickle.dumps(doubled, 2)[2:-1] + b"Ns."
    bombs = {
        "expands": as_key,
        "hold themselves": pickle.dumps(itself, 2),
        "nested": b"\x80\2)" + pickle.TUPLE1 * 100_000 + b".",
        "string of": b"\x80\4" + pickle.BINBYTES8 + struct.pack("<Q", 1 << 50),
    }
    for words, pickled in bombs.items():
        assert words in refused("import-damaged", archive(tmp_path / "file", pickled))
    long_names = {"k" * 1000: {"k" * 1000: dict.fromkeys(range(9))}}
    assert "characters" in refused("import-refused", archive(tmp_path / "file", pickle.dumps(long_names)))
    with zipfile.ZipFile(tmp_path / "zip", "w", zipfile.ZIP_DEFLATED) as packed:
        packed.writestr("archive/data.pkl", bytes(1 << 20))
    assert "compressed" in refused("import-refused", tmp_path / "zip")


def test_no_path_leads_out_of_the_folder(exports: Path, tmp_path: Path) -> None:
    outside = shutil.copy(exports / "pretrained/model.safetensors", tmp_path / "outside")
    (folder := tmp_path / "folder").mkdir()
    for name in ("../outside", str(outside)):
        (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": name}}))
        assert "outside the folder" in refused("import-refused", folder, follow_links=True)
    (folder / "model.safetensors").symlink_to(outside)
    assert "--follow-links" in refused("import-refused", folder)
    assert import_checkpoint(new_repository(tmp_path), "run", folder, follow_links=True).tensors == 1
    os.mkfifo(folder / "config.json")
    assert "no regular file" in refused("import-refused", folder, follow_links=True)
    shutil.copytree(exports / "dcp", dcp := tmp_path / "dcp")
    (dcp / ".metadata").write_bytes(
        (dcp / ".metadata").read_bytes().replace(b"__0_0.distcp", b"..///outside")
    )
    assert "outside the folder" in refused("import-refused", dcp)


def test_a_file_that_changes_during_the_import(
    exports: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = Path(shutil.copy(exports / "torch", tmp_path / "file"))
    write = Series.write
    monkeypatch.setattr(Series, "write", lambda *given: os.utime(file, (1, 1)) or write(*given))
    assert "changed during" in refused("import-damaged", file)


@pytest.mark.parametrize(
    ("objects", "form", "words"),
    [
        (
            {"pretrained_files": {"tuple": [{"tuple": ["../x", {"bytes": ""}]}]}},
            "pretrained",
            "no plain name",
        ),
        ({"x": {"namedtuple": ["types", "FunctionType", [], []]}}, "dcp", "standard library"),
        ({"x": {"numpy.ndarray": ["|O8", [1], "AAAAAAAAAAA="]}}, "torch", "numpy array of"),
        ({"x": {"subclass": ["ao", "Int8", "float32", [1], None, []]}}, "torch", "class 'ao.Int8'"),
        ({"x": {"tuple": 3}}, "torch", "can't be trusted"),
    ],
)
def test_what_an_export_refuses(tmp_path: Path, objects: dict[str, Any], form: str, words: str) -> None:
    save(repository := new_repository(tmp_path), objects)
    with pytest.raises(CwError) as caught:
        export_checkpoint(repository, "run", tmp_path / "out", to=form)
    assert words in str([caught.value.message, *caught.value.evidence]).replace("\\'", "'")
    assert [path.name for path in tmp_path.iterdir()] == ["repository"]


def test_shards_that_overlap() -> None:
    whole = Piece.of_whole("w", "int8", (2, 4))
    with pytest.raises(ValueError, match="overlap"):
        check_cover(whole, [Piece("w", "int8", (2, 4), at, (2, 2)) for at in ((0, 0), (0, 1))])


def test_any_slice_of_any_strides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inputs, "_LONGEST_READ", 64)
    elements = np.arange(1000, dtype=np.int32)
    elements.tofile(tmp_path / "file")
    data = InputFile(tmp_path / "file").whole

    @seed(1)
    @settings(max_examples=200, deadline=None, database=None)
    @given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 40)), max_size=4), st.slices(400))
    def check(dimensions: list[tuple[int, int]], part: slice) -> None:
        shape = tuple(size for size, _ in dimensions)
        strides = tuple(stride for _, stride in dimensions)
        wanted = np.ndarray(shape, np.int32, elements, strides=[4 * one for one in strides]).tobytes()
        whole = Piece.of_whole("w", "int32", shape)
        tensor = FileTensor(whole, [FileShard(whole, data, strides)])
        assert tensor[:].tobytes() == wanted
        assert tensor[part.start : part.stop].tobytes() == wanted[part.start : part.stop]

    check()


def save_grid(repository: Repository, rows: int, columns: int) -> dict[str, bytes]:
    """Save six tensors from a grid of ranks, and return their bytes."""
    tensors = dict(
        zip("abcdef", np.random.default_rng(0).integers(0, 256, (6, 64, 96), np.uint8), strict=True)
    )
    series = Series(repository, "run", EntryKind.CHECKPOINT)
    sizes = (64 // rows, 96 // columns)
    ranks = []
    for rank, (row, column) in enumerate(np.ndindex(rows, columns)):
        offsets = (row * sizes[0], column * sizes[1])
        pieces = [Piece(name, "uint8", (64, 96), offsets, sizes) for name in tensors]
        data = {piece: piece.whole.view(tensors[piece.name], piece).flatten() for piece in pieces}
        ranks.append(series.write(rank, data, {"objects": {}, "paths": {}}))
    series.commit(ranks, None)
    return {name: tensor.tobytes() for name, tensor in tensors.items()}


@pytest.mark.parametrize("grid", [(8, 1), (1, 8), (2, 4)])
def test_an_export_reads_each_rank_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, grid: Any) -> None:
    monkeypatch.setattr(stored, "WINDOW", 40_000)  # a batch holds all of a rank
    monkeypatch.setattr(stored, "_PLANS_AT_ONCE", 3)
    backend = CountingBackend(tmp_path / "repository")
    repository = Repository.init(backend)
    tensors = save_grid(repository, *grid)
    for form in ("torch", "dcp"):
        backend.requests.clear()
        export_checkpoint(repository, "run", tmp_path / form, to=form)
        assert backend.requests.count(("get_range_into", "packs")) == 8
        assert read_all(tmp_path / form) == tensors


def test_an_export_finds_chunks_that_have_moved(tmp_path: Path) -> None:
    backend = CountingBackend(tmp_path / "repository")
    repository = Repository.init(backend)
    series = Series(repository, "run", EntryKind.CHECKPOINT)
    size = 1 << 16
    tensors = dict(zip("ab", np.random.default_rng(0).integers(0, 256, (2, size), np.uint8), strict=True))
    pieces = {Piece(name, "uint8", (size,), (0,), (size,)): tensor for name, tensor in tensors.items()}
    values = {"objects": {}, "paths": {}}
    series.commit([series.write(0, pieces, values)], None)
    (pack,) = (path for path in (tmp_path / "repository/packs").rglob("*") if path.is_file())
    write_rank(repository, 0, pieces, values, history=None, files={"more": b"makes it another pack"})
    pack.unlink()
    export_checkpoint(repository, "run", tmp_path / "out", to="torch")
    assert read_all(tmp_path / "out") == {name: tensor.tobytes() for name, tensor in tensors.items()}


@pytest.mark.parametrize("form", ["torch", "dcp", "pretrained"])
def test_an_export_that_ends_with_zeros_is_whole(tmp_path: Path, form: str) -> None:
    """Pages of zeros are neither stored nor written."""
    repository = new_repository(tmp_path)
    series = Series(repository, "run", EntryKind.CHECKPOINT)
    size = 1 << 20
    tensors = {"a": np.ones(size, np.uint8), "b": np.zeros(size, np.uint8)}
    data = {Piece(name, "uint8", (size,), (0,), (size,)): tensor for name, tensor in tensors.items()}
    series.commit([series.write(0, data, {"objects": {}, "paths": {}})], None)
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    options = {"files": tmp_path / "model", "check": False} if form == "pretrained" else {}
    export_checkpoint(repository, "run", tmp_path / form, to=form, **options)
    assert bytes(size) in read_all(tmp_path / form).values()


def test_shards_that_are_alike_are_parsed_once_and_all_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = new_repository(tmp_path)
    tensors = save_grid(repository, 8, 1)
    export_checkpoint(repository, "run", tmp_path / "dcp", to="dcp")
    parse = Mock(wraps=dcp_folder.read_torch_file)
    monkeypatch.setattr(dcp_folder, "read_torch_file", parse)
    assert read_all(tmp_path / "dcp") == tensors and parse.call_count == len(tensors)
    file = tmp_path / "dcp/__0_0.distcp"
    file.write_bytes(file.read_bytes().replace(tensors["c"][-20:], bytes(20)))
    assert "checksum" in refused("import-damaged", tmp_path / "dcp")


def test_memory_is_checked_before_parsing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_memory, "_free_bytes", lambda _: [(20 << 20, "the test")])
    text = json.dumps({"__metadata__": [{}] * 300_000}).encode()
    (tmp_path / "header").write_bytes(struct.pack("<Q", len(text)) + text)
    (tmp_path / "index").mkdir()
    (tmp_path / "index/model.safetensors.index.json").write_bytes(text)
    archive(tmp_path / "string", pickle.dumps({"a": "x" * (5 << 20)}))
    archive(tmp_path / "records", pickle.dumps({"a": 1}), **{str(key): b"" for key in range(20_000)})
    for name in ("header", "index", "string", "records"):
        assert f"parsing {tmp_path / name}" in refused("host-memory", tmp_path / name)


def test_a_download_that_is_not_complete(exports: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(exports / "pretrained", tmp_path / "model")
    (folder / "README.md").symlink_to("../blobs/gone")
    assert import_checkpoint(new_repository(tmp_path), "run", folder).unread == ("README.md",)
    weights = folder / "model.safetensors"
    weights.write_text(f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n")
    assert all("git lfs pull" in refused("import-refused", path) for path in (folder, weights))
    weights.write_bytes(struct.pack("<Q", 2) + b"{}")
    assert all("no tensor" in refused("import-refused", path) for path in (folder, weights))
    weights.unlink()
    (folder / "model.safetensors.index.json").write_text('{"weight_map": {}}')
    assert "no tensor" in refused("import-refused", folder)
