"""The repository: chunks, packs, manifests, backends. Knows bytes. Knows no process.

Where to begin: :class:`~cw_snapshot.storage.catalog.repository.Repository` opens one,
:class:`~cw_snapshot.storage.write.writer.TreeWriter` stores a tree,
    :class:`~cw_snapshot.storage.read.reader.TreeReader`
pours it back, and :mod:`~cw_snapshot.storage.interfaces` says what a caller provides. The bytes of every
object are described in docs/internals/repository.md.

Internal: the public API is what `cw_snapshot` itself exports.
"""
