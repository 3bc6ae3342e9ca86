from __future__ import annotations

import ctypes
import sysconfig
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from cw_snapshot.errors import NativePartsMissingError
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import LibcryptoMissingError
from cw_snapshot.storage.format import native
from tests.storage_c.programs import SOURCES
from tests.support.build import compile_c

KEY = bytes(range(32))


@pytest.mark.parametrize("build", ["installed", "without BLAKE3"])
def test_ids_are_those_of_the_python_package(build: str, tmp_path: Path) -> None:
    library = native.LIBRARY
    if build != "installed":
        library = native.load(compile_c([SOURCES / "chunk_id.c"], tmp_path / "lib.so", "-shared", "-fPIC"))
    for pages in (1, 2, 3, 5, 16, 17, 255, 256):
        chunk, found = np.random.default_rng(pages).bytes(pages * 4096), ctypes.create_string_buffer(32)
        library.cw_chunk_id(KEY, chunk, ctypes.c_size_t(len(chunk)), found)
        assert found.raw == blake3(chunk, key=KEY).digest()


def test_only_an_encrypted_pack_needs_libcrypto(monkeypatch: pytest.MonkeyPatch) -> None:
    encrypted = RepositoryCipher("id", KEY).for_new_pack()
    with monkeypatch.context() as patch:
        patch.setattr(native, "_libcrypto_loaded", False)
        patch.setattr(native, "_libcrypto_files", lambda: ["libnothing.so"])
        assert native.pack_secret(RepositoryCipher("id").for_new_pack()) is None
        with pytest.raises(LibcryptoMissingError, match=r"libnothing\.so"):
            native.pack_secret(encrypted)
    assert native.pack_secret(encrypted) == encrypted.secret


def test_an_installation_without_the_library(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As after an update of the source without another setup."""
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    with pytest.raises(NativePartsMissingError, match="not installed") as caught:
        native.load()
    assert "scripts/setup" in caught.value.fix
