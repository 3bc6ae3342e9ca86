"""What `test_traffic.py` shares with other tests."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

from cw_snapshot.lab import namespaces
from cw_snapshot.lab.labs import Lab
from tests.support.engine import Engine, eventually, whole_lines

TRAFFIC = Path(__file__).parents[1] / "jobs/traffic.py"


class Talk:
    """The job, and what it says of its connections."""

    def __init__(self, engine: Engine, lab: Lab) -> None:
        self.engine, self.lab = engine, lab
        engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
        self.folder = engine.folder / "talk"
        self.folder.mkdir()
        self.connections = ["0", "udp"]

    def start(self, nodes: str) -> None:
        command = (sys.executable, TRAFFIC, self.folder)
        self.engine.ok("run", "--job-id", "talk", "--nodes", nodes, "--", *command)
        self.flows()

    def lines(self) -> list[str]:
        paths = sorted(self.lab.folder.glob("nodes/*/trees/*/jobs/talk/*/output.log"))
        return [line for path in paths for line in whole_lines(path.read_text())]

    def flows(self) -> None:
        """Wait until numbers have come over every connection, on both sides, since now."""
        before = Counter(self.lines())

        def done() -> bool:
            new = list((Counter(self.lines()) - before).elements())
            assert not [line for line in new if line.startswith("ERROR")], new
            moving = Counter(line.rpartition(" ")[0] for line in set(new))
            return all(moving[f"{rank} {name}"] >= 3 for rank in (0, 1) for name in self.connections)

        try:
            eventually("numbers come over every connection", done, 40)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *self.lines()[-20:], *self.routes()])) from error

    def routes(self) -> list[str]:
        """What each node has and reaches, for who reads of a failure."""
        found = []
        for node in self.lab.plan.members:
            for what in ("address", "route"):
                shown = namespaces.ip("-n", node.namespace, "-4", "-oneline", what)
                found += [f"{node.name}: {line}" for line in shown.splitlines()]
        return found

    def dial(self, name: str) -> None:
        """One more connection, to the address that the job remembers."""
        (self.folder / f"dial.{name}").touch()
        self.connections.append(name)
        self.flows()

    def take(self) -> str:
        snapshot: str = self.engine.ok("take", "talk", "--json").json["snapshot"]
        self.flows()
        return snapshot

    def kill(self) -> None:
        self.engine.ok("stop", "talk", "--kill-after", "0s")

    def restore(self, snapshot: str, nodes: str) -> None:
        self.engine.ok("restore", snapshot, "--nodes", nodes)
        self.flows()

    def move(self, nodes: str) -> str:
        """Take, kill, restore there."""
        snapshot = self.take()
        self.kill()
        self.restore(snapshot, nodes)
        return snapshot

    def tables(self) -> list[str]:
        """Of old addresses, on all nodes."""
        found = []
        for node in self.lab.plan.members:
            listed = namespaces.run([*namespaces.command_prefix(node.namespace), "nft", "list", "tables"])
            found += [f"{node.name} {line}" for line in listed.splitlines() if "cw-snapshot" in line]
        return found
