"""Encrypting and decrypting chunks (`PackCipher`) and all other objects (`RepositoryCipher`).

The cipher is AES-256-GCM. The repository has one random master key; each object has a random salt, and
HKDF-SHA256 derives the object's key from both. So no writer has to remember a counter, and no nonce repeats:
in a pack the nonce is the chunk's offset, and every other object is encrypted in one piece.

A repository without encryption has ciphers without a key, which leave all bytes as they are.
"""

from __future__ import annotations

import secrets
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from cw_snapshot.storage.pages import Bytes

KEY_SIZE = 32
SALT_SIZE = 32
TAG_SIZE = 16
"""Size of the authentication tag that encryption adds to each chunk or object, in bytes."""

MAX_PLAINTEXT_SIZE = (1 << 31) - 1
"""The most bytes that the cryptography library encrypts in one call."""

_MAGIC = b"CWSNSEAL"
_VERSION = 1
_HEADER = struct.Struct("<8sII32s")  # magic, version, reserved, salt
_NONCE_SIZE = 12
_ZERO_NONCE = bytes(_NONCE_SIZE)
"""An AES-GCM nonce of zeros. It is safe for a key that encrypts only one message."""

_AUTHENTICATION_FAILED = (
    "it was changed, or belongs to another object or repository: the key does not open it"
)
_NOT_ENCRYPTED = "it is not encrypted, but this repository is"


def derive_key(secret: bytes, salt: bytes, purpose: str) -> bytes:
    """Derive a key of `KEY_SIZE` bytes that reveals nothing about `secret` or other keys derived from it."""
    info = f"cw-snapshot/{purpose}/1".encode()
    return HKDF(algorithm=SHA256(), length=KEY_SIZE, salt=salt, info=info).derive(secret)


class PackCipher:
    """Encrypts and decrypts the chunks of one pack, and the list of chunks at its end. The nonce of each is
    its offset in the pack, so data that was moved to another offset fails to decrypt.
    """

    def __init__(self, master: bytes | None, salt: bytes) -> None:
        self.salt = salt
        """The random bytes from which, with the repository's master key, this pack's key is derived. Empty if
        the pack is not encrypted.
        """
        self.overhead = TAG_SIZE if salt else 0
        """Bytes that encryption adds to each chunk and to the footer."""
        self.secret = derive_key(master, salt, "pack") + salt if master and salt else None
        """The pack's key followed by its salt, for native/storage/cipher.c. None if the pack is not
        encrypted.
        """
        self._cipher = AESGCM(self.secret[:KEY_SIZE]) if self.secret else None

    def encrypt(self, part: Bytes, offset: int, target: memoryview) -> None:
        """Encrypt `part`, a chunk or the pack's list of chunks, into the buffer `target`. `target` must be
        longer than `part` by the authentication tag (`overhead` bytes), and must not overlap it.
        """
        if self._cipher is None:
            target[:] = part
        elif hasattr(self._cipher, "encrypt_into"):
            self._cipher.encrypt_into(*self._aead_arguments(offset, part), target)
        else:  # cw-snapshot-torch accepts a cryptography before 47
            target[:] = self._cipher.encrypt(*self._aead_arguments(offset, part))

    def decrypt(self, part: Bytes, offset: int) -> Bytes:
        """Decrypt the chunk or footer that is stored at `offset`. Return `part` itself if the pack is not
        encrypted.

        :raises ValueError: the bytes, the pack or the offset are wrong.
        """
        if self._cipher is None:
            return part
        try:
            return self._cipher.decrypt(*self._aead_arguments(offset, part))
        except InvalidTag as error:
            raise ValueError(_AUTHENTICATION_FAILED) from error

    def _aead_arguments(self, offset: int, part: Bytes) -> tuple[bytes, Bytes, bytes]:
        """Return AES-GCM's nonce, data and associated data for the part of the pack at `offset`."""
        nonce = offset.to_bytes(_NONCE_SIZE, "little")
        return nonce, part, self.salt + nonce


class RepositoryCipher:
    """Encrypts and decrypts the objects of one repository that are read in one piece, such as manifests and
    commits. For a pack, whose chunks are encrypted one by one, it creates a `PackCipher`.
    """

    def __init__(self, repository_id: str, master: bytes | None = None) -> None:
        """:param master: the repository's key, `KEY_SIZE` bytes; None for one without encryption."""
        self.repository_id = repository_id
        self._master = master

    @property
    def encrypts(self) -> bool:
        return self._master is not None

    def encrypt(self, data: Bytes, what: str) -> Bytes:
        """Encrypt a whole object. Return `data` unchanged if the repository is not encrypted.

        :param what: the object's kind or name. It is authenticated, so the object can't be passed off as
            another.
        :raises ValueError: `data` is larger than `MAX_PLAINTEXT_SIZE`.
        """
        if self._master is None:
            return data
        if len(data) > MAX_PLAINTEXT_SIZE:
            raise ValueError(f"{len(data)} bytes can't be encrypted in one piece")
        header = _HEADER.pack(_MAGIC, _VERSION, 0, secrets.token_bytes(SALT_SIZE))
        return header + self._object_cipher(header).encrypt(
            _ZERO_NONCE, data, self._associated_data(header, what)
        )

    def decrypt(self, data: Bytes, what: str) -> Bytes:
        """Decrypt and authenticate a whole object.

        :raises ValueError: `data` is not what `encrypt` returned for `what` in this repository.
        """
        if self._master is None:
            return data
        header = bytes(data[: _HEADER.size])
        if len(data) < _HEADER.size + TAG_SIZE or not header.startswith(_MAGIC):
            raise ValueError(_NOT_ENCRYPTED)
        _, version, _, _ = _HEADER.unpack(header)
        if version != _VERSION:
            raise ValueError(f"version {version} of its encryption is not known")
        try:
            encrypted = memoryview(data)[_HEADER.size :]
            return self._object_cipher(header).decrypt(
                _ZERO_NONCE, encrypted, self._associated_data(header, what)
            )
        except InvalidTag as error:
            raise ValueError(_AUTHENTICATION_FAILED) from error

    def for_new_pack(self) -> PackCipher:
        """Return the cipher for a new pack, with a random salt."""
        return PackCipher(self._master, secrets.token_bytes(SALT_SIZE) if self._master else b"")

    def for_pack(self, salt: bytes) -> PackCipher:
        """Return the cipher for the existing pack that has this salt.

        :raises ValueError: only one of pack and repository is encrypted.
        """
        if bool(salt) != self.encrypts:
            raise ValueError(_NOT_ENCRYPTED if self.encrypts else _AUTHENTICATION_FAILED)
        return PackCipher(self._master, salt)

    def _object_cipher(self, header: bytes) -> AESGCM:
        assert self._master is not None
        return AESGCM(derive_key(self._master, header[-SALT_SIZE:], "object"))

    def _associated_data(self, header: bytes, what: str) -> bytes:
        return header + f"{self.repository_id} {what}".encode()
