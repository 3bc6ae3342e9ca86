"""Opening the repository that the lead names."""

from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.storage.keys import MasterKey
from cw_snapshot.storage.repository import Repository


def open_as_told(begin: wire.Begin) -> Repository:
    """The repository of an operation on several nodes: the coordinator has sent its key."""
    keys = [MasterKey(begin.repository_key)] if begin.repository_key else []
    return Repository.open(begin.repository, keys)
