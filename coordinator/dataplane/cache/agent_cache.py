"""How a take or restore of one container finds the cache of its node's agent.

They run in the command's own process, whose settings may differ from the agent's and don't name the node. So
the agent describes its cache in a file of the state directory.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json

_FILE = "agent-cache.json"


@dataclass(frozen=True, slots=True)
class AgentCache:
    """The cache of the agent that serves this machine's containers, with its node and cluster file."""

    node: str
    cluster: Path
    cache: NodeCache

    @staticmethod
    def publish(settings: Settings, node: str | None) -> None:
        """Describe a starting agent's cache in the state directory, or note that it has none."""
        if not (node and settings.cluster and settings.cache_size):  # a cache needs all three
            (settings.state_dir / _FILE).unlink(missing_ok=True)
            return
        folder = NodeCache.of(node, settings).folder.absolute()
        cluster = settings.cluster.absolute()
        document = {"node": node, "cluster": str(cluster), "folder": str(folder), "size": settings.cache_size}
        write_json(make_private_dir(settings.state_dir) / _FILE, document)

    @classmethod
    def find(cls, state_dir: Path) -> AgentCache | None:
        document = read_json(state_dir / _FILE)
        if document is None:
            return None
        return cls(
            document["node"], Path(document["cluster"]), NodeCache(Path(document["folder"]), document["size"])
        )
