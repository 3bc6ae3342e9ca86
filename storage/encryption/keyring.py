"""The stored keys of one encrypted repository, each a copy of its master key encrypted with one passphrase or
key file: finding the one that a user's secret opens, and adding and removing them.

A command that was given a key refuses a repository that is not encrypted. Anyone who can write to the
repository could have put another `config` there, to be sent the next snapshots in the clear.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.encryption.keys import (
    MAX_KEY_OBJECT,
    Argon2Cost,
    MasterKey,
    Secret,
    StoredKey,
    WrappingSecret,
    decode_key,
    wrap_key,
)
from cw_snapshot.storage.errors import (
    IntegrityError,
    KeyDamagedError,
    KeyInUseError,
    KeyNeededError,
    KeyNotFoundError,
    KeyRemovalConflictError,
    ObjectMissingError,
    WrongKeyError,
)
from cw_snapshot.storage.pages import Bytes


@dataclass(frozen=True)
class UnlockedKey:
    """A repository's master key, and the id of the key object from which it was unwrapped."""

    master: bytes = field(repr=False)
    key_id: str | None
    """The id of the stored key that the user's passphrase or key file opened; None if the caller supplied the
    master key directly.
    """


class Keyring:
    """Lists, unlocks, adds and removes the objects below `keys/`. Each holds the repository's master key,
    wrapped by one passphrase or key file.
    """

    def __init__(self, backend: Backend, repository_id: str) -> None:
        self._backend = backend
        self._repository_id = repository_id

    def list(self) -> tuple[list[StoredKey], list[IntegrityError]]:
        """Return all keys, oldest first, and the errors of unreadable ones."""
        keys = []
        problems = []
        for entry in list(self._backend.list(layout.KEYS)):
            try:
                data = layout.read_whole(
                    self._backend, entry.name, limit=MAX_KEY_OBJECT, damaged=KeyDamagedError
                )
                key = decode_key(data, entry.name)
            except ObjectMissingError:
                continue  # removed a moment ago
            except IntegrityError as error:
                problems.append(error)
                continue
            if key.repository_id == self._repository_id:  # skip leftovers of an interrupted init
                keys.append(key)
        return sorted(keys, key=lambda key: (key.created, key.id)), problems

    def unlock(self, secrets: Sequence[Secret]) -> UnlockedKey:
        """Return the master key, unwrapped with the first of `secrets` that fits any key.

        :raises KeyNeededError: there are no secrets.
        :raises WrongKeyError: none matches.
        """
        if not secrets:
            raise KeyNeededError(store=self._backend.location)
        for secret in secrets:
            if isinstance(secret, MasterKey):
                return UnlockedKey(secret.key, None)
        wrapping_secrets = [secret for secret in secrets if not isinstance(secret, MasterKey)]
        keys, problems = self.list()
        for secret in wrapping_secrets:
            for key in keys:
                master = key.unwrap(secret)
                if master is not None:
                    return UnlockedKey(master, key.id)
        key_descriptions = [f"{key.id}: {key.kind} {key.label}".rstrip() for key in keys]
        raise WrongKeyError(
            store=self._backend.location,
            tried=" and ".join(f"the {secret.kind} of {secret.origin}" for secret in wrapping_secrets),
            evidence=[*key_descriptions, *(f"{problem.message} {problem.fix}" for problem in problems)],
        )

    def find_key_id(self, secret: WrappingSecret) -> str | None:
        """Return the id of a key that `secret` unlocks, or None."""
        keys, _ = self.list()
        for key in keys:
            if key.unwrap(secret) is not None:
                return key.id
        return None

    def add(
        self, master: bytes, secret: WrappingSecret, label: str = "", effort: Argon2Cost | None = None
    ) -> str:
        """Let the passphrase or key file `secret` open the repository too, by storing a copy of the master
        key that is encrypted with it. Returns the id of this new stored key.
        """
        key_id, data = wrap_key(master, secret, self._repository_id, label, effort)
        self._put(layout.key_name(key_id), data)
        return key_id

    def remove(self, key_id: str, opened_by: str | None) -> None:
        """Remove a key, so that its secret no longer opens the repository.

        :param opened_by: the key that opened the repository. It can't be removed, so one key with a known
            secret always remains.
        :raises KeyInUseError: it is the key that opened the repository.
        :raises KeyNotFoundError: there is none with this id.
        :raises KeyRemovalConflictError: somebody else has removed `opened_by` at the same time.
        """
        if key_id == opened_by:
            raise KeyInUseError(key=key_id)
        name = layout.key_name(key_id)
        if all(entry.name != name for entry in self._backend.list(layout.KEYS)):
            raise KeyNotFoundError(key=key_id)
        try:
            data = self._backend.get_range(name)
        except ObjectMissingError as error:  # somebody else has just removed it
            raise KeyNotFoundError(key=key_id) from error
        for copy in (layout.SPARE + name, name):
            self._backend.delete(copy)
        # If two callers remove each other's key, the later one notices here, and puts the other key back.
        if opened_by is not None and self._backend.head(layout.key_name(opened_by)) is None:
            self._put(name, data)
            raise KeyRemovalConflictError(key=key_id, gone=opened_by)

    def _put(self, name: str, data: Bytes) -> None:
        for copy in (layout.SPARE + name, name):
            self._backend.put(copy, data)
