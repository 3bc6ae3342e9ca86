"""Answer whether a tree of a snapshot fits this node's files, without being sent the tree's metadata.

A child process reads the metadata from the caches or the repository, which keeps the storage libraries out of
the agent. It gets the question on its standard input: that may hold a key, and arguments are public.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from typing import TYPE_CHECKING

from cw_snapshot._system.launcher import HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables, set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.node.jobs import file_check
from cw_snapshot.coordinator.protocol.messages.restore import (
    StoredFilesAnswer,
    StoredFilesQuestion,
    with_metadata,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.changes.rule import no_changes

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_log = logging.getLogger(__name__)


def answer(node: str, settings: Settings, question: StoredFilesQuestion) -> StoredFilesAnswer:
    try:
        reader = HelperProcess("metadata reader", python_module(__name__), env=os.environ | log_variables())
        metadata = reader.finish(json.dumps(question).encode(), question["seconds"])
        metadata.check_returncode()
    except (subprocess.SubprocessError, OSError) as error:
        _log.info("the metadata of tree %d can't be read here: %s", question["tree"], error)
        return {"refused": [], "changes": no_changes(), "needs_metadata": True}
    file_answer = file_check.answer(node, settings, with_metadata(question, json.loads(metadata.stdout)))
    return {**file_answer, "needs_metadata": False}


def _read_metadata(question: StoredFilesQuestion) -> TreeMetadata:
    from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
    from cw_snapshot.coordinator.dataplane.manifests import metadata_of_tree
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.encryption.keys import MasterKey
    from cw_snapshot.storage.format.manifest import ManifestRef

    url = question["url"]
    caches = question["caches"]
    keys = [MasterKey(bytes.fromhex(question["key"]))] if question["key"] else []
    backend = NearestFirstBackend(url, CacheLocations(**caches)) if caches else url
    repository = Repository.open(backend, keys)
    ref = ManifestRef(question["manifest"], question["size"], metadata=question["metadata_object"])
    return metadata_of_tree(repository, ref)


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("file-check")
    try:
        json.dump(_read_metadata(json.load(sys.stdin)), sys.stdout)
    except CwError as error:
        sys.exit(error.message)
