"""Spreading the folders of a large repository's prune over the agents.

Each agent prunes one folder at a time. An agent that fails gets no more, and its folder goes to another
agent. Agents never prune with the option `alone`, so two prunes of one folder are safe, and a silent agent
need not be proved dead. At the end, this process prunes the folders that no agent has pruned, and those
in which an agent was not allowed to delete: nodes may have keys that only add.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.messages.prune import PRUNE_FOLDER, FolderPruneQuestion
from cw_snapshot.coordinator.protocol.wire import remote_errors
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.large.prune_by_folder import prune_folders
from cw_snapshot.storage.maintenance.prune_options import COUNTS, PruneOptions, PruneResult

_FOLDER_LIMIT = timedelta(hours=2)
"""How long an agent may prune one folder. An hour's data of eight nodes takes minutes."""
_TRIES = 2
"""On how many agents a folder is tried. More would let one bad folder use up all agents."""


class FolderPruneDispatcher:
    """A `FolderPruner` that uses the cluster's agents.

    :param url: the repository's address, as the agents shall open it.
    """

    def __init__(
        self, cluster: Cluster, repository: Repository, url: str, log: Callable[[str], None]
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._url = url
        self._log = log
        self._lock = runtime.new_lock()
        self.folders_by_node = Counter[str]()
        """How many folders each agent has pruned in the last call."""

    def __call__(self, options: PruneOptions) -> PruneResult:
        waiting = deque(options.folders or ())
        unpruned = set(waiting)
        failures = Counter[str]()
        total = PruneResult()
        self.folders_by_node.clear()

        def serve(client: AgentClient) -> None:
            while True:
                folder = self._next(waiting)
                if not folder:
                    return
                try:
                    folder_result = self._ask(client, folder, options)
                except CwError as error:
                    self._log(f"warning: {client.node} prunes no more folders: {error.message}")
                    failures[folder] += 1
                    if failures[folder] < _TRIES:
                        waiting.append(folder)
                    return
                if folder_result.retained:
                    continue
                with self._lock:
                    total.add(folder_result)
                    unpruned.remove(folder)
                    self.folders_by_node[client.node] += 1

        # Other nodes each time, so that no job always shares its nodes with the prune.
        nodes = runtime.random().sample(
            list(self._cluster.nodes), min(len(unpruned), len(self._cluster.nodes))
        )
        if nodes:
            activity = "checking" if options.dry_run else "pruning"
            self._log(f"{activity} {len(unpruned)} folders on {len(nodes)} nodes")
            pool = runtime.thread_pool(len(nodes), "prune")
            try:
                with self._cluster.connect(nodes) as clients:
                    list(pool.map(serve, clients.values()))
            finally:
                waiting.clear()
                pool.shutdown(wait=False)

        # The agents have worked in parallel, but their times were added up.
        total.seconds_for_an_hour /= max(1, len(self.folders_by_node))
        total.add(
            prune_folders(
                self._repository, replace(options, folders=tuple(sorted(unpruned))), None, self._log
            )
        )
        return total

    def _next(self, waiting: deque[str]) -> str | None:
        with self._lock:
            return waiting.popleft() if waiting else None

    def _ask(self, client: AgentClient, folder: str, options: PruneOptions) -> PruneResult:
        config = self._repository.config
        question: FolderPruneQuestion = {
            "url": self._url,
            "repository_id": config.repository_id,
            "key": (config.master or b"").hex(),
            "folder": folder,
            "grace_seconds": options.grace.total_seconds(),
            "most_unused": options.most_unused,
            "repack_located": options.repack_located,
            "dry_run": options.dry_run,
            "ignored": [(ref.job, ref.snapshot) for ref in options.ignored],
            "seconds": _FOLDER_LIMIT.total_seconds(),
        }
        answer = client.ask(PRUNE_FOLDER, question, _FOLDER_LIMIT + CALL_TIMEOUT)
        result = PruneResult(
            interrupted=answer["interrupted"],
            full=remote_errors.from_text(answer["full"], client.node) if answer["full"] else None,
            problems=[remote_errors.from_text(text, client.node) for text in answer["problems"]],
        )
        for name in COUNTS:
            setattr(result, name, answer["counts"].get(name, 0))
        return result
