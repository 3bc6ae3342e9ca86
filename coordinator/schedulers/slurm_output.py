"""Parsers for the output of Slurm's squeue, sinfo and scontrol. Pure.

Fields are requested as `--Format=NAME:|`, which prints each in full, followed by `|` (squeue(1)). The one
field of free text is requested last, since it may itself contain `|`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

JOB_FORMAT = (
    "JobID:|,UserID:|,GroupID:|,State:|,NodeList:|,BatchHost:|,Partition:|,QOS:|,Account:|,Reservation:|,"
    "tres-alloc:|,tres-per-node:|,tres-per-job:|,tres-per-socket:|,tres-per-task:|,OverSubscribe:|,Feature:"
)
NODE_FORMAT = "NodeList:|,PartitionName:|,PriorityTier:|,StateComplete:|,Reason:"
CPU_FORMAT = "NodeList:|,CPUs:|"
_UNSET = ("(null)", "N/A", "n/a")
_UNIT_FACTORS = {"": 1, "M": 1, "G": 1024, "T": 1024**2, "P": 1024**3}


@dataclass(frozen=True, slots=True)
class SlurmJob:
    """A Slurm job, from one line of squeue's output."""

    number: int
    uid: int
    gid: int
    state: str
    hostlist: str
    batch_host: str
    partition: str
    qos: str
    account: str
    reservation: str
    allocated: str
    """The allocated resources (TRES), such as `cpu=8,mem=1.50G,node=2`."""
    gres: str
    """The generic resources (GRES) that the Slurm job requested per node, such as `gres:gpu:8`. Requests per
    job, per socket or per task are not included.
    """
    per_job: str
    per_socket: str
    per_task: str
    sharing: str
    """Whether the Slurm job may share its nodes, as squeue prints it: `NO` if it has whole nodes, by
    `--exclusive` or by its partition.
    """
    features: str

    @property
    def exclusive(self) -> bool:
        return self.sharing == "NO"

    @property
    def asked_gres(self) -> list[str]:
        """Return the generic resources that the job requested, whether per node, job, socket or task."""
        requests = ",".join((self.gres, self.per_job, self.per_socket, self.per_task)).split(",")
        generic = [request for request in requests if re.match("gres[:/]", request)]
        return [request for request in generic if not re.search("[:=]0$", request)]  # without counts of 0

    def expansion_obstacle(self, configuration: Mapping[str, str]) -> str:
        """Return why Slurm would allocate another node for this Slurm job and then refuse to add it to the
        job, or "" if it would add it.

        Slurm adds nodes by merging a second job into the first. Its node selection plugin select/cons_tres
        merges no jobs that have generic resources (GRES), such as GPUs (select_p_job_expand); the other
        plugins do. An exclusive job counts as having them whenever slurm.conf sets GresTypes, even on nodes
        without any.
        """
        if configuration.get("SelectType") != "select/cons_tres":
            return ""
        if self.asked_gres:
            return f"it has {', '.join(self.asked_gres)}"
        types = configuration.get("GresTypes")
        if self.exclusive and types:
            return f"it is exclusive, and slurm.conf has GresTypes={types}"
        return ""

    @property
    def cpus(self) -> int:
        """Return the number of CPUs allocated to the job on all its nodes."""
        return int(self._totals().get("cpu", 0))

    def expansion_options(self) -> list[str]:
        """Return the options with which salloc requests further nodes for this Slurm job, with the same
        resources as its present ones. Slurm requires the same partition and QOS for that.
        """
        options = {
            "dependency": f"expand:{self.number}",
            "partition": self.partition,
            "qos": self.qos,
            "account": self.account,
            "reservation": self.reservation,
            "cpus-per-task": self._per_node("cpu"),
            "mem": self._per_node("mem"),
            "gres": re.sub(r"\bgres[:/]", "", self.gres),
            "constraint": self.features,
        }
        return [f"--{name}={value}" for name, value in options.items() if value]

    def _per_node(self, resource: str) -> int:
        """Return how much of a resource (`cpu`, or `mem` in MiB) the Slurm job has per node on average, or 0
        if Slurm does not report that resource.
        """
        totals = self._totals()
        return int(totals.get(resource, 0) / max(1, totals.get("node", 1)))

    def _totals(self) -> dict[str, float]:
        """Return the allocated amount of each resource, with memory in MiB."""
        amounts = re.findall(r"(?:^|,)(\w+)=(\d{1,15}(?:\.\d+)?)([MGTP]?)", self.allocated)
        return {name: float(number) * _UNIT_FACTORS[unit] for name, number, unit in amounts}


@dataclass(frozen=True, slots=True)
class SlurmNode:
    """A Slurm node, from sinfo's lines about it."""

    state: str
    """The node's state with its flags, such as `allocated+drain`."""
    reason: str
    tiers: dict[str, int] = field(default_factory=dict)
    """By partition name, the PriorityTier of each Slurm partition that the node is in. Jobs of a higher tier
    may preempt those of a lower one.
    """

    def has(self, *flags: str) -> bool:
        return any(flag in flags for flag in re.findall(r"\w+", self.state))

    @property
    def out_of_service(self) -> bool:
        """Return whether Slurm has taken the node out of service: it is down, drained or failing.

        That does not prove that the node is powered off, and no Slurm state does. DOWN says only that slurmd
        does not answer, and POWERED_DOWN only that SuspendTimeout has passed, whatever SuspendProgram did
        (slurm.conf(5)).
        """
        return self.has("down", "drain", "fail")

    def readiness(self, partition: str) -> tuple[bool, bool]:
        """Return a key that sorts nodes by how soon a job in `partition` could get them: idle nodes first,
        then those that are also in a partition of lower priority, whose jobs may be preempted.
        """
        return self.state != "idle", min(self.tiers.values()) >= self.tiers[partition]


def parse_job(text: str) -> SlurmJob:
    """Parse squeue's output for one job.

    :raises ValueError: it is not exactly one job in :data:`JOB_FORMAT`.
    """
    lines = text.splitlines()
    bars = JOB_FORMAT.count("|")
    if len(lines) != 1 or lines[0].count("|") < bars:
        raise ValueError(f"expected one job, got {text[:200]!r}")
    number, uid, gid, *rest = ("" if word in _UNSET else word for word in lines[0].strip().split("|", bars))
    return SlurmJob(int(number), int(uid), int(gid), *rest)


def parse_topology(text: str) -> dict[str, str]:
    """Parse the output of `scontrol show topology` into the hostlist of each leaf switch or block."""
    hostlists = {}
    for line in text.splitlines():
        fields = {name: value for name, _, value in (word.partition("=") for word in line.split())}
        name = fields.get("SwitchName") or fields.get("BlockName")
        is_leaf = fields.get("Level", "0") == "0"
        if not is_leaf:
            continue
        if name and fields.get("Nodes"):
            hostlists[name] = fields["Nodes"]
    return hostlists


def parse_configuration(text: str) -> dict[str, str]:
    """Return the settings of `scontrol show config` that have a value."""
    settings = re.findall(r"^(\w+) *= (\S+)", text, re.MULTILINE)
    return {name: value for name, value in settings if value not in _UNSET}


def parse_cpus(text: str) -> dict[str, int]:
    """Parse sinfo's output into the number of CPUs of each node.

    :raises ValueError: there is no node in :data:`CPU_FORMAT`.
    """
    rows = re.findall(r"^([^|\s]+)\|(\d{1,9})\|", text, re.MULTILINE)
    if not rows:
        raise ValueError(f"expected nodes, got {text[:200]!r}")
    return {node: int(cpus) for node, cpus in rows}


def parse_nodes(text: str) -> dict[str, SlurmNode]:
    """Parse sinfo's output into nodes by name.

    :raises ValueError: there is no node in :data:`NODE_FORMAT`.
    """
    nodes: dict[str, SlurmNode] = {}
    # Other lines continue a reason.
    for line in re.finditer(r"^([^|\s]+)\|([^|\s]*)\|(\d{1,9})\|([^|\s]+)\|(.*)$", text, re.MULTILINE):
        name, partition, tier, state, reason = (word.strip() for word in line.groups())
        node = nodes.setdefault(name, SlurmNode(state.lower(), "" if reason == "none" else reason))
        node.tiers[partition] = int(tier)
    if not nodes:
        raise ValueError(f"expected nodes, got {text[:200]!r}")
    return nodes
