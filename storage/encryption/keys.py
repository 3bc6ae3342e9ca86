"""Keys: the secrets that open an encrypted repository.

Each object `keys/<id>` holds the repository's master key, wrapped by one passphrase or one key file. They can
be added and removed without touching anything else; the master key never changes.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Annotated

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cw_snapshot._system.json_types import TypedDict, checked, hex_bytes
from cw_snapshot.storage.documents import canonical, encode_with_checksum, parse_object, verify_checksum
from cw_snapshot.storage.encryption.cipher import KEY_SIZE, SALT_SIZE, TAG_SIZE, derive_key
from cw_snapshot.storage.errors import KeyDamagedError, UnsupportedFormatError

SCHEMA = "cw-snapshot/key/1"
MAX_KEY_OBJECT = 64 << 10
"""The largest size in bytes that a reader accepts for an object below `keys/`, which holds an encrypted copy
of the repository's master key.
"""
ID_SIZE = 8
MIN_KEY_FILE_SIZE = 32
"""Minimum size of a key file, in bytes."""
MAX_LABEL_LENGTH = 200

_PASSPHRASE = "argon2id"  # noqa: S105 - a name, not a secret
_KEY_FILE = "hkdf-sha256"
_ZERO_NONCE = bytes(12)
"""An AES-GCM nonce of zeros. It is safe for a key that encrypts only one message."""

_MIN_KIB_PER_LANE = 8  # RFC 9106, section 3.1
_MOST_MEMORY = 4 << 20  # KiB
_MOST_PASSES = 64
_MOST_LANES = 64
"""The highest Argon2 costs that a stored key may ask for; all exceed what our keys use. Otherwise anyone who
can write to the store could keep readers hashing forever.
"""


@dataclass(frozen=True)
class Passphrase:
    """A secret that a person can remember."""

    data: bytes = field(repr=False)
    origin: str
    """The file or variable that the passphrase came from, for messages."""

    kind = "passphrase"


@dataclass(frozen=True)
class KeyFile:
    """The content of a key file: at least `MIN_KEY_FILE_SIZE` random bytes, in any encoding."""

    data: bytes = field(repr=False)
    origin: str

    kind = "key file"


@dataclass(frozen=True)
class MasterKey:
    """A repository's master key, from which the keys of all its objects are derived. The coordinator hands it
    to agents, so that they open the repository without a passphrase or key file.
    """

    key: bytes = field(repr=False)


WrappingSecret = Passphrase | KeyFile
Secret = WrappingSecret | MasterKey


@dataclass(frozen=True)
class Argon2Cost:
    """The cost of hashing one passphrase with Argon2id. The defaults are RFC 9106's for low-memory
    machines.
    """

    memory_kib: int = 64 << 10
    passes: int = 3
    lanes: int = 4


class _KdfJson(TypedDict):
    algorithm: str
    salt: Annotated[str, hex_bytes(SALT_SIZE)]


class _Argon2Json(_KdfJson):
    """The key derivation for a passphrase."""

    lanes: Annotated[int, range(1, _MOST_LANES + 1)]
    passes: Annotated[int, range(1, _MOST_PASSES + 1)]
    memory_kib: Annotated[int, range(_MOST_MEMORY + 1)]


class _KeyJson(TypedDict):
    schema: str
    repository: str
    id: Annotated[str, hex_bytes(ID_SIZE)]
    label: str
    created: str
    kdf: _KdfJson
    wrapped: Annotated[str, hex_bytes(KEY_SIZE + TAG_SIZE)]


@dataclass(frozen=True)
class StoredKey:
    """A parsed key object: the master key, wrapped by one passphrase or key file."""

    id: str
    kind: str
    """The kind of secret that unlocks the key: `passphrase` or `key file`."""
    label: str
    created: datetime
    """When the key was added, in UTC."""
    repository_id: str
    document: _KeyJson = field(repr=False)

    def unwrap(self, secret: WrappingSecret) -> bytes | None:
        """Return the master key, or None if `secret` is not this key's secret."""
        if secret.kind != self.kind:
            return None
        wrapped = bytes.fromhex(self.document["wrapped"])
        try:
            return AESGCM(_wrapping_key(secret, self.document["kdf"])).decrypt(
                _ZERO_NONCE, wrapped, _associated_data(self.document)
            )
        except InvalidTag:
            return None


def wrap_key(
    master: bytes,
    secret: WrappingSecret,
    repository_id: str,
    label: str = "",
    effort: Argon2Cost | None = None,
) -> tuple[str, bytes]:
    """Wrap the master key with `secret`, and return the id and bytes of the new key object."""
    effort = effort or Argon2Cost()
    salt = secrets.token_hex(SALT_SIZE)
    kdf = _KdfJson(algorithm=_KEY_FILE, salt=salt)
    if isinstance(secret, Passphrase):
        kdf = _Argon2Json(
            algorithm=_PASSPHRASE,
            salt=salt,
            memory_kib=effort.memory_kib,
            passes=effort.passes,
            lanes=effort.lanes,
        )
    document: _KeyJson = {
        "schema": SCHEMA,
        "repository": repository_id,
        "id": secrets.token_hex(ID_SIZE),
        "label": label,
        "created": datetime.now(timezone.utc).isoformat(timespec="seconds"),
        "kdf": kdf,
        "wrapped": "",
    }
    wrapped = AESGCM(_wrapping_key(secret, kdf)).encrypt(_ZERO_NONCE, master, _associated_data(document))
    document["wrapped"] = wrapped.hex()
    return document["id"], encode_with_checksum(document)


def decode_key(data: bytes, name: str) -> StoredKey:
    """Parse the key object `name`.

    :raises KeyDamagedError: it is not a key object, whatever the bytes.
    """
    try:
        document = parse_object(data)
        schema = checked(document.get("schema"), str, "its schema")
        if schema != SCHEMA:
            raise UnsupportedFormatError(name=name, found=schema[:80], supported=SCHEMA)
        verify_checksum(document, data)
        fields = checked(document, _KeyJson, "the key")
        created = datetime.fromisoformat(fields["created"])
        if created.tzinfo is None:
            raise ValueError("its time has no zone")
        key = StoredKey(
            id=fields["id"],
            kind=_secret_kind(name, fields["kdf"]),
            label=fields["label"][:MAX_LABEL_LENGTH],
            created=created.astimezone(timezone.utc),
            repository_id=fields["repository"],
            document=fields,
        )
        if key.id != name.rpartition("/")[2]:
            raise ValueError(f"it holds the key {key.id} instead")
        return key
    except (ValueError, OverflowError) as error:
        raise KeyDamagedError(name=name, what=str(error)) from error


def _secret_kind(name: str, kdf: _KdfJson) -> str:
    """Validate the key derivation parameters, and return the kind of secret that they are for."""
    algorithm = kdf["algorithm"]
    if algorithm == _KEY_FILE:
        return KeyFile.kind
    if algorithm != _PASSPHRASE:
        supported = f"{_PASSPHRASE} and {_KEY_FILE}"
        raise UnsupportedFormatError(name=name, found=algorithm[:80], supported=supported)
    cost = checked(kdf, _Argon2Json, "the key.kdf")
    if cost["memory_kib"] < _MIN_KIB_PER_LANE * cost["lanes"]:
        raise ValueError("its passphrase hashing parameters are invalid")
    return Passphrase.kind


def _wrapping_key(secret: WrappingSecret, kdf: _KdfJson) -> bytes:
    salt = bytes.fromhex(kdf["salt"])
    if isinstance(secret, KeyFile):
        return derive_key(secret.data, salt, "key-file")
    from argon2.low_level import Type, hash_secret_raw  # late: only passphrases need it

    cost = checked(kdf, _Argon2Json)
    # argon2-cffi uses a thread for each lane. The Argon2 of `cryptography` has one thread for all.
    return hash_secret_raw(
        secret.data,
        salt,
        time_cost=cost["passes"],
        memory_cost=cost["memory_kib"],
        parallelism=cost["lanes"],
        hash_len=KEY_SIZE,
        type=Type.ID,
    )


def _associated_data(document: _KeyJson) -> bytes:
    """Return AES-GCM's associated data for a stored key: all fields of its JSON `document` except the
    encrypted master key and the checksum. If one of them is changed, the master key fails to decrypt.
    """
    return canonical({name: value for name, value in document.items() if name not in ("wrapped", "checksum")})
