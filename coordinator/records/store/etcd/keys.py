"""Reading and conditionally writing etcd's keys below our prefix.

The client may send a request more than once, and these writes are safe against that, with one exception. If a
write's answer is lost and the key is then deleted, a replacement is reported as a conflict, and a creation
happens again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from zlib import crc32

from google.protobuf.empty_pb2 import Empty

from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.etcd.client import EtcdClient, refused_with
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreFullError,
    ClusterStoreUnreachableError,
)

PAGE = 1024
"""The most keys that one request lists."""
_FIRST_PAGE = 16
"""How many keys are asked for while their size is unknown. A part of a large job's record has 700 kB."""
_PAGE_BYTES = 4 << 20
"""The intended size of an answer. A much larger one arrives so late that the client asks again, which delays
it further.
"""
MOST_STEPS = 1024
"""How many steps a transaction may have in an etcd that we have set up (`--max-txn-ops`)."""
_DEFAULT_STEPS = 128
"""etcd's own default for that option."""
_MARKERS = 64
"""The number of deletion markers. With one, every deletion would make a concurrent creation start again."""
_AFTER_SLASH = b"0"
"""The byte after "/" in ASCII. So `NAME0` is the first key that sorts after all keys below `NAME/`."""


@dataclass(frozen=True, slots=True)
class EtcdWrite:
    """The outcome of a conditional write."""

    revision: int | None
    """The revision of the write; None if it was refused."""
    current_entry: api.Entry | None = None
    """After a refusal, what the key holds."""


@dataclass(frozen=True, slots=True)
class PagePosition:
    """Where the listing of a folder goes on. By default, at its beginning."""

    start: bytes = b""
    limit: int = _FIRST_PAGE


class EtcdKeys:
    """The keys of one store.

    etcd numbers all writes with one rising *revision*. An entry's `modified` is that of its last write.

    A request may wait in a stopped member, and take effect long after another member has answered its
    repetition. A late replacement does no harm, since it names the revision that it replaces. But a creation
    only requires that the key does not exist, which is true again after a deletion. So each deletion also
    writes a *deletion marker*: one of the keys `.deleted/N`, chosen by a hash of the deleted key. A creation
    requires that its marker has not been written since the last revision that we have seen.
    """

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._prefix = f"{client.config.prefix}/".encode()
        self._revision = 0
        """etcd's revision in its last answer to us."""
        self._most_steps = MOST_STEPS

    def name(self, key: str) -> bytes:
        """Return a key as etcd has it."""
        return self._prefix + key.encode(errors="surrogateescape")

    async def read(self, key: str, revision: int = 0) -> api.Entry | None:
        """Read a key, linearizably; or as it was at a revision."""
        response = await self._range(api.Range(key=self.name(key), revision=revision))
        return next(iter(response.entries), None)

    async def read_many(self, keys: Sequence[str]) -> dict[str, api.Entry | None]:
        """Read keys that no range could name without also listing others, such as those of ended jobs."""
        entries: dict[str, api.Entry | None] = {}
        first = 0
        while batch := keys[first : first + self._most_steps]:
            try:
                result, _ = await self._transact([], [self._read_step(key) for key in batch], [])
            except ClusterStoreUnreachableError as error:
                # Only a refusal tells a client of this limit.
                if len(batch) <= _DEFAULT_STEPS or not refused_with(error, "too many operations"):
                    raise
                self._most_steps = _DEFAULT_STEPS
                continue
            first += len(batch)
            for key, step in zip(batch, result.results, strict=True):
                entries[key] = next(iter(step.read.entries), None)
        return entries

    async def read_page(
        self, prefix: str, position: PagePosition
    ) -> tuple[dict[str, api.Entry], PagePosition | None]:
        """Read some of the keys that begin with `prefix` and have no further slash. Also return where the
        next page begins, or None after the last.
        """
        folder = self.name(prefix)
        start = position.start or folder
        limit = min(PAGE, position.limit)
        page = await self._range(api.Range(key=start, end=folder[:-1] + _AFTER_SLASH, limit=limit))
        entries = {}
        for entry in page.entries:
            name, nested, _ = entry.key.removeprefix(folder).partition(b"/")
            if nested:
                start = folder + name + _AFTER_SLASH  # the next page skips the rest of this subfolder
            else:
                start = folder + name + b"\0"  # the next possible key
                entries[prefix + name.decode(errors="surrogateescape")] = entry
        if not page.more:
            return entries, None
        # etcd limits a page by keys, not by bytes. Expect the next entries to be like these.
        largest = max(len(entry.key) + len(entry.value) for entry in page.entries)
        return entries, PagePosition(start, 1 + _PAGE_BYTES // largest)

    async def write(self, key: str, value: bytes, replaces: int, lease: int = 0) -> EtcdWrite:
        """Write a key if its last write has the revision `replaces`, or with 0 if it does not exist.

        :param value: must differ from that of every other write, since a write is recognized by it.
        :param lease: the id of the etcd lease with which the key expires; 0 for none.
        """
        put = api.Step(put=api.Put(key=self.name(key), value=value, lease=lease))
        repeated = False
        while True:
            conditions = [self._modified_at(key, replaces)]
            is_creation = not replaces
            if is_creation:
                conditions.append(self._not_deleted_since(key))
            result, was_repeated = await self._transact(conditions, [put], [self._read_step(key)])
            if result.succeeded:
                return EtcdWrite(result.header.revision)
            repeated |= was_repeated

            current_entry = next(iter(result.results[0].read.entries), None)
            if current_entry is None and is_creation:
                # Only the deletion marker has stopped this creation. Repeat it with the newer revision.
                continue
            if repeated:
                # An attempt without an answer may have succeeded, and others may have written since. Search
                # the key's history, backwards, for our value.
                entry = current_entry
                while entry is not None and entry.modified > replaces:
                    if entry.value == value:
                        return EtcdWrite(entry.modified)
                    entry = await self.read(key, entry.modified - 1)
            return EtcdWrite(None, current_entry)

    async def delete(self, key: str, revision: int) -> bool:
        """Delete a key if its last write has this revision; return whether it had."""
        steps = [api.Step(delete=api.Delete(key=self.name(key))), self._marker_step(key)]
        try:
            result, repeated = await self._transact(
                [self._modified_at(key, revision)], steps, [self._read_step(key)]
            )
        except ClusterStoreFullError:
            return await self._delete_while_full(key, revision)
        if result.succeeded:
            return True
        # If the key is gone, an earlier attempt of ours, whose answer was lost, may have deleted it.
        return repeated and not result.results[0].read.entries

    async def _delete_while_full(self, key: str, revision: int) -> bool:
        """Delete a key without a transaction and a marker, which a full etcd refuses. Otherwise a store that
        ended jobs have filled could never be emptied.

        Neither is needed now: until an operator disarms etcd's alarm, nobody can write the key.
        """
        entry = await self.read(key)
        if entry is None or entry.modified != revision:
            return False
        await self._client.call("KV/DeleteRange", api.Delete(key=self.name(key)), Empty)
        return True

    async def withdraw(self, key: str, value: bytes) -> None:
        """Delete a key if it has this value. A creation of it that is still under way fails too."""
        has_our_value = api.Condition(field=api.Condition.VALUE, key=self.name(key), value=value)
        marker = self._marker_step(key)
        await self._transact(
            [has_our_value], [api.Step(delete=api.Delete(key=self.name(key))), marker], [marker]
        )

    async def _range(self, request: api.Range) -> api.Entries:
        response = (await self._client.call("KV/Range", request, api.Entries)).message
        self._revision = response.header.revision
        return response

    async def _transact(
        self, conditions: list[api.Condition], then: list[api.Step], otherwise: list[api.Step]
    ) -> tuple[api.TransactionResult, bool]:
        """Run a transaction. Return its result, and whether etcd may have received it more than once."""
        request = api.Transaction(conditions=conditions, then=then, otherwise=otherwise)
        answer = await self._client.call("KV/Txn", request, api.TransactionResult)
        self._revision = answer.message.header.revision
        return answer.message, answer.repeated

    def _read_step(self, key: str) -> api.Step:
        return api.Step(read=api.Range(key=self.name(key)))

    def _modified_at(self, key: str, revision: int) -> api.Condition:
        return api.Condition(field=api.Condition.MODIFIED, key=self.name(key), modified=revision)

    def _marker(self, key: str) -> bytes:
        return self.name(f".deleted/{crc32(self.name(key)) % _MARKERS}")

    def _marker_step(self, key: str) -> api.Step:
        return api.Step(put=api.Put(key=self._marker(key)))

    def _not_deleted_since(self, key: str) -> api.Condition:
        return api.Condition(
            relation=api.Condition.LESS,
            field=api.Condition.MODIFIED,
            key=self._marker(key),
            modified=self._revision + 1,
        )
