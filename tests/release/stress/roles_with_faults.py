"""Today's roles, on a store whose requests fail in bursts, and which is upgraded while they run."""

import threading
import time
from pathlib import Path

import roles

from cw_snapshot.coordinator.dataplane.dedup.groups import choose_groups
from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog import pins
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ObjectUnreadableError, StoreUnreachableError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.large.upgrade import upgrade as run_upgrade

BEGAN = time.monotonic()
REPLICAS = 10


class FailingDirectory(DirectoryBackend):
    """Fails as a folder does once its patience is over."""

    lock = threading.Lock()
    burst = range(0)
    """The numbers of the requests that fail."""
    requests = 0
    failures = 0
    only_reads = True

    def with_cancellation(self, stopped):
        return self

    def get_range(self, name, *rest):
        self._count(ObjectUnreadableError(name=name, store="test", what="Input/output error"))
        return super().get_range(name, *rest)

    def head(self, name):
        self._count_other()
        return super().head(name)

    def list(self, prefix):
        self._count_other()
        return super().list(prefix)

    def put(self, name, data):
        super().put(name, data)
        self._count_other()  # its answer is lost

    def _count_other(self):
        if not self.only_reads:
            self._count(StoreUnreachableError(store="test", what="Stale file handle"))

    def _count(self, error):
        with self.lock:
            self.requests += 1
            if self.requests in self.burst:
                self.failures += 1
                raise error


def open_repository(folder, hour):
    roles.open_repository(folder, hour)
    return Repository.open(FailingDirectory(Path(folder)))


def _with_faults(role):
    def play(actor):
        backend = actor.repository.backend
        dice = actor.dice
        if dice.random() < 0.2:  # the others keep the config from before the upgrade
            actor.repository = Repository.open(backend)
        first = backend.requests + 1 + int(2 ** dice.uniform(0, 9))
        backend.burst = range(first, first + dice.choice([0, 0, 0, 1, 4, 12]))
        backend.only_reads = dice.random() < 0.7
        backend.failures = 0
        try:
            counts = role(actor) or {}
        except CwError as error:
            if backend.failures and error.code == "prune-refused":
                return {"failed requests": backend.failures, "refusals": 1}
            raise
        finally:
            backend.burst = range(0)
        if backend.failures:  # only then may a folder be refused
            counts |= {"failed requests": backend.failures, "refusals": counts.pop("faults", 0)}
        return counts

    return play


def _take_replicas(actor):
    """Two shards on more trees than a group has. The coordinator knows the replicas, or not yet."""
    samples = ["".join(f"{tree % 2}{value:07}" for value in range(16)) for tree in range(REPLICAS)]
    groups = choose_groups(REPLICAS, samples if actor.dice.random() < 0.8 else [])
    roles.take_in_groups(actor, "replicas", groups, numbered=True)


def _remove(actor):
    refs = actor.repository.list_snapshots()
    if refs:
        pins.delete_unless_pinned(actor.repository, actor.dice.choice(refs))


take_groups = _with_faults(roles.take_groups)
take_replicas = _with_faults(_take_replicas)
save = _with_faults(roles.save)
publish = _with_faults(roles.publish)
prune = _with_faults(roles.prune)
prune_folder = _with_faults(roles.prune_folder)
remove = _with_faults(_remove)
read = roles.read


def pin(actor):
    """Pin an entry that is about to expire, and check those that were called pinned. Only one actor does."""
    repository = actor.repository
    for promise in actor.folder.glob("pinned *"):
        ref = SnapshotRef(*promise.name.split()[1:])
        exists = repository.backend.head(ref.name) is not None
        if not exists or actor.dice.random() < 0.3:
            promise.unlink()
            pins.unpin(repository, ref)
        assert exists, f"{ref.name} can't be read, although it was pinned"
    unpinned = sorted(set(repository.list_snapshots()) - pins.list_pins(repository), reverse=True)
    oldest = list({ref.job: ref for ref in unpinned}.values())
    if oldest:
        ref = actor.dice.choice(oldest)
        pins.pin(repository, ref)
        (actor.folder / f"pinned {ref.job} {ref.snapshot}").touch()


def upgrade(actor):
    """After a third of the time. Most tries stop after one of their writes."""
    if time.monotonic() - BEGAN < actor.seconds / 3:
        return None
    backend = FailingDirectory(actor.folder / "repository")
    repository = Repository.open(backend)
    backend.only_reads = False
    backend.burst = [backend.requests + actor.dice.randint(1, 4)]
    return {"upgrades": int(run_upgrade(repository))}
