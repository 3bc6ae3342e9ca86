"""The config object: a repository's id, and its parameters for chunking and hashing.

In an encrypted repository, all of it but the id is encrypted. Somebody who knew the parameters could compute
the chunks of pages that they know, and test whether the repository holds them.

`repo init` finds `capabilities.conditional_writes` by creating an object below `probes/` twice. Without
conditional writes, a commit checks first and then writes, so only one coordinator may commit. With
conditional writes, the probe is repeated before each commit, in case the server has changed.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, checked, hex_bytes
from cw_snapshot.storage.documents import canonical, encode_with_checksum, parse_object, verify_checksum
from cw_snapshot.storage.encryption.cipher import KEY_SIZE, RepositoryCipher
from cw_snapshot.storage.errors import ConfigDamagedError, UnsupportedFormatError
from cw_snapshot.storage.format.chunker import ChunkerParams, new_chunker

FORMAT = "cw-snapshot-repository"
VERSION = 1
ENCRYPTED_VERSION = 2
CHUNKER = "page-cuts/1"
HASH = "blake3-keyed"
ENCRYPTION = "aes-256-gcm/1"

ID_SIZE = 16
_KIND = "config"

Unlock = Callable[[str], bytes]
"""A callback that is given the id of an encrypted repository, and returns its master key or raises."""


@dataclass(frozen=True)
class RepositoryConfig:
    """The content of the config object. Only `repo upgrade` changes it."""

    repository_id: str
    """The repository's random id, 32 hexadecimal digits. Every manifest, index and commit contains it."""
    chunker: ChunkerParams
    key: bytes = field(repr=False)
    """The 32-byte key of the hash that gives chunks their ids."""
    conditional_writes: bool
    """Whether the store refuses a `put_if_absent` of an object that exists. Some S3 servers ignore the
    condition, and always report success.
    """
    master: bytes | None = field(default=None, repr=False)
    """The master key of an encrypted repository, else None. It is never stored in the config object."""
    large: bool = False
    """Whether each tree keeps its packs in a few folders, so that each folder can be pruned by itself."""
    upgraded: bool = False
    """Whether `repo upgrade` made the repository large, after it was created.

    In memory, `large` is then true as well. The stored config has only `upgraded`, because of the release
    a357bd17. That release knows `large`, but its prune by folder could lose the data of snapshots from
    before the upgrade, whose commits name no folders. Without `large` it begins an ordinary prune, which
    refuses when it meets an index object of a version that it does not know (`index.UPGRADE_FENCE_VERSION`).
    """


def new_config(
    chunker: ChunkerParams | None = None,
    *,
    conditional_writes: bool,
    encrypt: bool = False,
    large: bool = False,
) -> RepositoryConfig:
    """Return the config of a new repository, with a random id, random keys and, unless `chunker` is given, a
    random seed for the hash that decides where chunks end.
    """
    return RepositoryConfig(
        repository_id=secrets.token_hex(ID_SIZE),
        chunker=chunker or new_chunker(),
        key=secrets.token_bytes(KEY_SIZE),
        conditional_writes=conditional_writes,
        master=secrets.token_bytes(KEY_SIZE) if encrypt else None,
        large=large,
    )


class _AlgorithmJson(TypedDict):
    algorithm: str


class _ChunkerJson(_AlgorithmJson):
    average: Count
    maximum: Count
    seed: Annotated[str, hex_bytes(8)]
    large_average: NotRequired[Count | None]


class _HashJson(_AlgorithmJson):
    key: Annotated[str, hex_bytes(KEY_SIZE)]


class _EncryptionJson(_AlgorithmJson):
    sealed: str
    """The encrypted `_ConfigJson`, in hexadecimal."""


class _CapabilitiesJson(TypedDict):
    conditional_writes: bool


class _ConfigJson(TypedDict):
    """The part of a config that an encrypted repository encrypts."""

    chunker: _ChunkerJson
    hash: _HashJson
    capabilities: _CapabilitiesJson
    large: NotRequired[bool | None]
    upgraded: NotRequired[bool | None]


_RepositoryId = Annotated[str, hex_bytes(ID_SIZE)]


def encode_config(config: RepositoryConfig) -> bytes:
    public_fields = {"format": FORMAT, "id": config.repository_id}
    parameters: _ConfigJson = {
        "chunker": {
            "algorithm": CHUNKER,
            "average": config.chunker.average,
            "maximum": config.chunker.maximum,
            "seed": f"{config.chunker.seed:016x}",
        },
        "hash": {"algorithm": HASH, "key": config.key.hex()},
        "capabilities": {"conditional_writes": config.conditional_writes},
    }
    if config.chunker.large_average is not None:
        parameters["chunker"]["large_average"] = config.chunker.large_average
    if config.large:
        parameters["upgraded" if config.upgraded else "large"] = True
    if config.master is None:
        return encode_with_checksum({**public_fields, "version": VERSION, **parameters})
    encrypted = bytes(
        RepositoryCipher(config.repository_id, config.master).encrypt(canonical(parameters), _KIND)
    )
    encryption = _EncryptionJson(algorithm=ENCRYPTION, sealed=encrypted.hex())
    return encode_with_checksum({**public_fields, "version": ENCRYPTED_VERSION, "encryption": encryption})


def decode_config(data: bytes, name: str, unlock: Unlock) -> RepositoryConfig:
    """Parse the config object `name`.

    :param unlock: asked for the master key if the repository is encrypted.
    :raises UnsupportedFormatError: a newer version, or another algorithm, wrote it.
    :raises ConfigDamagedError: anything else that is not a config.
    """
    try:
        document = parse_object(data)
        if document.get("format") != FORMAT:
            raise ValueError("it is not the config of a repository")
        version = checked(document.get("version"), Count, "its version")
        if version not in (VERSION, ENCRYPTED_VERSION):
            supported = f"versions {VERSION} and {ENCRYPTED_VERSION}"
            raise UnsupportedFormatError(name=name, found=f"version {version}", supported=supported)
        verify_checksum(document, data)
        repository_id = checked(document.get("id"), _RepositoryId, "its id")
        master = None
        if version == ENCRYPTED_VERSION:
            _require_algorithm(name, document, "encryption", ENCRYPTION)
            master = unlock(repository_id)
            sealed = checked(document["encryption"], _EncryptionJson, "its encryption")["sealed"]
            document = _decrypt(sealed, RepositoryCipher(repository_id, master))
        return _parse_config(name, document, repository_id, master)
    except ValueError as error:
        raise ConfigDamagedError(name=name, what=str(error)) from error


def _decrypt(encrypted: str, cipher: RepositoryCipher) -> dict[str, Any]:
    return parse_object(bytes(cipher.decrypt(bytes.fromhex(encrypted), _KIND)))


def _parse_config(
    name: str, document: Mapping[str, object], repository_id: str, master: bytes | None
) -> RepositoryConfig:
    # The algorithms come first: a newer one may have other parameters, and that is no damage.
    _require_algorithm(name, document, "chunker", CHUNKER)
    _require_algorithm(name, document, "hash", HASH)
    config = checked(document, _ConfigJson, "the config")
    chunker = config["chunker"]
    upgraded = bool(config.get("upgraded"))
    return RepositoryConfig(
        repository_id=repository_id,
        chunker=ChunkerParams(
            average=chunker["average"],
            maximum=chunker["maximum"],
            seed=int(chunker["seed"], 16),
            large_average=chunker.get("large_average"),
        ),
        key=bytes.fromhex(config["hash"]["key"]),
        conditional_writes=config["capabilities"]["conditional_writes"],
        master=master,
        large=upgraded or bool(config.get("large")),
        upgraded=upgraded,
    )


def _require_algorithm(name: str, document: Mapping[str, object], part: str, supported: str) -> None:
    algorithm = checked(document.get(part), _AlgorithmJson, f"its {part}")["algorithm"]
    if algorithm != supported:
        raise UnsupportedFormatError(
            name=name, found=f"{part} {algorithm[:40]}", supported=f"{part} {supported}"
        )
