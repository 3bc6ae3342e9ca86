"""A lab whose agents serve containers, each of which has a network of its own."""

from __future__ import annotations

import os
import signal
from itertools import count

from cw_snapshot.lab import agents, namespaces
from tests.support.containers.standbys import Agent
from tests.support.engine import COMMAND, alive, eventually
from tests.support.lab.cluster import Cluster

NOTICE = ("--on-signal", "TERM", "--grace", "100s")


class Pods(Cluster):
    def __init__(self, engine, lab, podman, program):
        super().__init__(engine, lab, program)
        self.podman, self.numbers = podman, count(101)
        self.out.mkdir()
        self.slow = self.slow.rename(self.out / "slow")
        self.agents = {node.name: self._serve(node) for node in lab.plan.members}

    def _serve(self, node) -> Agent:
        """Restart a node's agent with a folder for standbys, the repository and the cluster."""
        pid = agents.agent_pid(self.lab.folder, node)
        with open(f"/proc/{pid}/cmdline") as file:  # noqa: PTH123
            options = file.read().partition("\0agent\0")[2].rstrip("\0").split("\0")
        os.kill(pid, signal.SIGKILL)
        listeners = [*namespaces.command_prefix(node.namespace), "ss", "-Htuln"]
        eventually("it is gone", lambda: not alive(pid) and not namespaces.run(listeners))
        return Agent(
            self.engine,
            *options,
            name=node.name,
            program=[*namespaces.command_prefix(node.namespace), COMMAND],
        )

    def network(self) -> tuple[str, str]:
        """A new namespace on the lab's first bridge, and its address."""
        plan, number = self.lab.plan, next(self.numbers)
        name, port = plan.switch.replace(".switch", f".n{number}"), f"pod{number}"
        address = str(plan.members[0].nics[0].ipv4.network[number])
        namespaces.ip("netns", "add", name)
        cable = [
            f"link add {port} type veth peer name eth0 netns {name}",
            f"link set {port} master br-eth0 up",
        ]
        namespaces.batch(cable, namespace=plan.switch)
        inside = ["link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up"]
        namespaces.batch(inside, namespace=name)
        return f"/run/netns/{name}", address
