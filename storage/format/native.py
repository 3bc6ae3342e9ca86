"""Loading libcwstorage.so (native/storage/), which does the per-chunk work that is too slow in Python."""

from __future__ import annotations

import ctypes
import importlib.util
import os
import threading
from pathlib import Path

import numpy as np
from blake3 import blake3

from cw_snapshot._system.native_folder import installed_native_folder
from cw_snapshot.errors import NativePartsMissingError
from cw_snapshot.storage.encryption.cipher import KEY_SIZE, PackCipher
from cw_snapshot.storage.errors import LibcryptoMissingError
from cw_snapshot.storage.pages import Bytes


def _hash_in_python(key: int, chunk: int, size: int, target: int) -> None:
    """Compute a chunk's id for a library that was built without BLAKE3. It takes the GIL for each chunk."""
    data = memoryview((ctypes.c_char * size).from_address(chunk)).cast("B")
    digest = blake3(data, key=ctypes.string_at(key, KEY_SIZE)).digest()
    ctypes.memmove(target, digest, len(digest))


_HASH = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)
_hash_callback = _HASH(_hash_in_python)


def load(file: Path | None = None) -> ctypes.CDLL:
    """Load libcwstorage.so, which also brings in libzstd. By default it is the installed one."""
    file = file or installed_native_folder() / "libcwstorage.so"
    try:
        library = ctypes.CDLL(str(file))
    except OSError as error:
        raise NativePartsMissingError(folder=file.parent) from error
    if hasattr(library, "cw_set_hash"):
        library.cw_set_hash(_hash_callback)
    return library


LIBRARY = load()

_libcrypto_lock = threading.Lock()
_libcrypto_loaded = False


def pack_secret(cipher: PackCipher) -> bytes | None:
    """Return what the native code needs to encrypt or decrypt a pack, or None if the pack is not encrypted.
    The first secret loads OpenSSL's libcrypto.

    :raises LibcryptoMissingError: the machine has none.
    """
    global _libcrypto_loaded
    if cipher.secret and not _libcrypto_loaded:
        LIBRARY.cw_load_libcrypto.restype = ctypes.c_bool
        with _libcrypto_lock:
            files = _libcrypto_files()
            if not _libcrypto_loaded and not any(
                LIBRARY.cw_load_libcrypto(os.fsencode(file)) for file in files
            ):
                raise LibcryptoMissingError(tried=", ".join(files))
            _libcrypto_loaded = True
    return cipher.secret


def _libcrypto_files() -> list[str]:
    """Return the libraries that may bring libcrypto. Python's own module comes first, so that the bundle
    uses the version that it ships.
    """
    module = importlib.util.find_spec("_hashlib")
    files = ["libcrypto.so.3", "libcrypto.so.4", "libcrypto.so.1.1"]
    module_file = module.origin if module and module.has_location else None
    if module_file:
        files.insert(0, module_file)
    return files


def address(data: Bytes) -> int:
    """Return the memory address of `data`, even if it is read-only. Keep `data` alive while the address is
    used.
    """
    view = memoryview(data)
    if view.readonly or not view:
        return int(np.frombuffer(view, np.uint8).ctypes.data)
    return ctypes.addressof(ctypes.c_char.from_buffer(view))  # seven times as quick
