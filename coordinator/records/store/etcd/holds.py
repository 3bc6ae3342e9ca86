"""Holds (exclusive claims on a key) in etcd.

A hold is a key that is attached to an etcd lease. All holds of a process share one lease, so etcd deletes
them when the process stops renewing it. (This is etcd's own kind of lease, not a job's.)

`EtcdHolds` gets an `EtcdLease` for the first hold, and revokes it with the last. If etcd can't be reached to
release a hold, that hold is *abandoned*: a background task keeps trying to delete its key, and this process
may overwrite the key meanwhile.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.etcd.client import EtcdClient, refused_with
from cw_snapshot.coordinator.records.store.etcd.keys import EtcdKeys
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreUnreachableError,
    HoldLostError,
    busy_error,
)

TERM_SECONDS = 10
RENEW_SECONDS = 2
_NO_LEASE = "lease not found"


class EtcdLease:
    """An etcd lease. The constructor starts the tasks that request it, and renew it until it is revoked or
    has expired.
    """

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self.id = secrets.randbits(62) + 1
        """Chosen by us, so that the grant can be repeated."""
        self.holds: set[EtcdHold] = set()
        self.ended = False
        self.asked = time.monotonic()
        """The start time of the last finished attempt to renew, whether or not it got an answer."""
        self.granted = client.start(self._grant())
        """The task that requests the lease. Await it before attaching a key."""
        self._renewing = client.start(self._keep_alive())

    async def renew(self) -> None:
        started_at = time.monotonic()
        with dropping(ClusterStoreUnreachableError):  # etcd extends all leases when it has a leader again
            answer = await self._client.call("Lease/LeaseKeepAlive", api.LeaseId(id=self.id), api.Renewal)
            if answer.message.seconds <= 0:  # the lease has expired
                self.ended = True
        self.asked = started_at

    async def revoke(self) -> None:
        """End the lease, which deletes its keys."""
        self.ended = True
        self._renewing.cancel()
        try:
            await self._client.call("Lease/LeaseRevoke", api.LeaseId(id=self.id), api.Empty)
        except ClusterStoreUnreachableError as error:
            if not refused_with(error, _NO_LEASE):
                raise

    async def _grant(self) -> None:
        try:
            await self._client.call(
                "Lease/LeaseGrant", api.Grant(seconds=TERM_SECONDS, id=self.id), api.Empty
            )
        except ClusterStoreUnreachableError as error:
            if not refused_with(error, "lease already exists"):
                self.ended = True
                raise

    async def _keep_alive(self) -> None:
        await asyncio.wait([self.granted])
        while not self.ended:
            await asyncio.sleep(self.asked + RENEW_SECONDS - time.monotonic())
            await self.renew()


class EtcdHold:
    """One attempt to hold a key, and the hold if it succeeds."""

    def __init__(self, client: EtcdClient, key: str, who: str) -> None:
        self._client = client
        self.key = key
        self.value = json.dumps({"who": who, "write": secrets.token_hex(8)}).encode()
        """The key's value. Its random part tells this hold from every other on the same key."""
        self.lease: EtcdLease | None = None
        self.changing = asyncio.Lock()
        """Held while acquiring or releasing. A signal can interrupt the caller while `acquire` goes on in the
        event loop, and `release` must then wait for it.
        """

    def check(self) -> None:
        """Raise HoldLostError if the hold's lease is known to have ended."""
        assert self.lease is not None
        # No attempt to renew for a whole term means that this process was stopped. Ask etcd now.
        if not self.lease.ended and time.monotonic() - self.lease.asked > TERM_SECONDS:
            self._client.run(self.lease.renew())
        if self.lease.ended:
            raise HoldLostError(key=self.key)


class EtcdHolds:
    """The holds of this process."""

    def __init__(self, client: EtcdClient, keys: EtcdKeys) -> None:
        self._client = client
        self._keys = keys
        self._lease: EtcdLease | None = None
        self._abandoned: set[bytes] = set()
        """The values of our holds whose release etcd has not yet confirmed."""

    async def acquire(self, hold: EtcdHold) -> None:
        """Write a hold's key. Whatever the outcome, :meth:`release` must follow.

        :raises BusyError: somebody else holds it.
        """
        async with hold.changing:
            entry = await self._keys.read(hold.key)  # read first, so that a busy key costs no write
            while entry is None or entry.value in self._abandoned:
                if self._lease is None or self._lease.ended:
                    self._lease = EtcdLease(self._client)
                lease = hold.lease = self._lease
                lease.holds.add(hold)
                await lease.granted
                try:
                    replaces = 0 if entry is None else entry.modified
                    write = await self._keys.write(hold.key, hold.value, replaces, lease.id)
                except ClusterStoreUnreachableError as error:
                    if not refused_with(error, _NO_LEASE):
                        raise
                    # The lease has expired. Try again with a new one.
                    lease.ended = True
                    continue
                has_succeeded = write.revision is not None
                if has_succeeded:
                    return
                entry = write.current_entry
            raise busy_error(hold.key, holder_of(entry))

    async def release(self, hold: EtcdHold) -> None:
        """End a hold. If etcd is away, that is repeated in the background."""
        async with hold.changing:
            lease = hold.lease
            if lease is None:
                return
            lease.holds.discard(hold)
            try:
                if lease.holds:
                    await self._keys.withdraw(hold.key, hold.value)
                else:  # this was the lease's last hold, and revoking the lease deletes its key
                    await lease.revoke()
            except ClusterStoreUnreachableError as error:
                log_dropped(error)
                self._abandoned.add(hold.value)
                self._client.start(self._withdraw_later(hold))

    async def _withdraw_later(self, hold: EtcdHold) -> None:
        while hold.value in self._abandoned:
            await asyncio.sleep(RENEW_SECONDS)
            with dropping(ClusterStoreUnreachableError):
                await self._keys.withdraw(hold.key, hold.value)
                self._abandoned.discard(hold.value)


def holder_of(entry: api.Entry) -> str:
    """Return who has written a hold's key."""
    with dropping(ValueError, TypeError, KeyError):
        return str(json.loads(entry.value)["who"])
    return f"a program other than cw-snapshot has written {entry.key.decode(errors='replace')}"
