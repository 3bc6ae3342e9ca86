"""The layout of GPUs and NICs that kept NCCL communicators depend on, and its comparison with another node's.

A take normally destroys a job's communicators and recreates them. *Kept* ones stay in the snapshot instead.
NCCL chooses its rings, transports and NICs when it makes a communicator. Recreated communicators choose anew,
but kept ones go on with the old node's choices (docs/internals/keeping-communicators.md).

So the take records the layout (:func:`describe`), and a restore checks it (:func:`compare`). It has three
parts: the links between GPUs, and the NICs and RDMA ports that our net plugin for NCCL uses.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu import rdma
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.gpu.nccl.bootstrap_paths import nic_filter
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus
from cw_snapshot.snapshot.kernel.access import roots
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.tree_metadata import KeptLayout, NicRequirement, RailRequirement

_UNCHECKED = "gpu-layout-unchecked"
_UNKNOWN = "a link that NVML does not tell"


def empty() -> KeptLayout:
    return {"links": {}, "nics": [], "rdma_ports": 0}


def describe(
    statuses: Sequence[NcclStatus], gpus: Sequence[GpuDevice], root: roots.Root, *, uses_rdma: bool
) -> KeptLayout:
    """Return the layout of a running tree.

    :param gpus: those that the tree may open, with only its own memory counted as used.
    """
    layout = empty()
    if sum(gpu.used > 0 for gpu in gpus) > 1:
        layout["links"] = gpu_inventory.links([gpu.uuid for gpu in gpus if not gpu.failure])
    for status in statuses:
        nics = plugin_control.interfaces(status["pid"])
        if nics:
            need: NicRequirement = {
                "choice": nic_filter(status).replace("\0", ""),
                "ipv6": any(nic.ipv6 for nic in nics),
                "names": [nic.name for nic in nics],
                "alive": sum(nic.alive for nic in nics),
            }
            if need not in layout["nics"]:
                layout["nics"].append(need)
    if uses_rdma:
        layout["rdma_ports"] = len(rdma.ports(root) or ())
    return layout


def check_recorded(layout: KeptLayout, gpus: Sequence[GpuDevice]) -> Iterator[Finding]:
    """Yield a warning if a restore won't be able to compare the links between the tree's GPUs."""
    used = [gpu.uuid for gpu in gpus if gpu.used]
    unknown = [pair for pair in combinations(used, 2) if not _link(layout["links"], *pair)]
    if unknown:
        what = "the links between the job's GPUs can't be read, so a restore onto other GPUs may be refused"
        fix = "put libnvidia-ml.so.1 on the library path of cw-snapshot"
        yield Finding(_UNCHECKED, Severity.WARNING, what, " and ".join(unknown[0]), fix)


def _link(links: Mapping[str, str], first: str, second: str) -> str:
    return links.get(f"{first} {second}") or links.get(f"{second} {first}", "")


def compare_links(
    had: Mapping[str, str], here: Mapping[str, str], targets: Mapping[str, str]
) -> tuple[list[str], list[Finding]]:
    """Return a line for each two GPUs whose replacements are linked in another way, and a warning if some
    can't be compared. A link that only one side tells counts as another one, unless the GPUs are the same.

    :param had: the kind of link between each two GPUs at the take, by "UUID UUID". `here` has this node's.
    :param targets: for each GPU with memory of the job, in the job's order, the GPU that gets that memory.
    """
    differences = []
    unchecked = []
    for (first_index, first), (second_index, second) in combinations(enumerate(targets), 2):
        before = _link(had, first, second)
        now = _link(here, targets[first], targets[second])
        line = f"the job's GPUs {first_index} and {second_index} had {before or _UNKNOWN}; "
        line += f"here {targets[first]} and {targets[second]} have {now or _UNKNOWN}"
        unmoved = (first, second) == (targets[first], targets[second])
        neither_is_known = not before and not now
        either_is_unknown = not before or not now
        cannot_compare = neither_is_known or (unmoved and either_is_unknown)
        if cannot_compare:
            unchecked.append(line)
        elif before != now:
            differences.append(line)
    what = "the links between the GPUs can't be compared; if they differ, NCCL's kept communicators may fail"
    fix = "compare `nvidia-smi topo -m` on both nodes"
    return differences, [Finding(_UNCHECKED, Severity.WARNING, what, line, fix) for line in unchecked[:1]]


def compare_nics(need: NicRequirement, here: Sequence[str]) -> list[str]:
    """Return a line if our net plugin would find other interfaces than it had. Their names may differ, unless
    some had no link at the take and are missing here: the plugin knows those by their names.
    """
    names_at_take = need["names"]
    lacks_only_dead = len(here) >= max(need["alive"], 1) and set(here) < set(names_at_take)
    if len(here) == len(names_at_take) or lacks_only_dead:
        return []
    return [
        f"the net plugin had the NICs {', '.join(names_at_take)}; here {need['choice'][:200]} chooses "
        f"{', '.join(here) or 'none'}"
    ]


def compare_ports(
    had: int, rails: Sequence[RailRequirement], here: Sequence[rdma.RdmaPort] | None
) -> list[str]:
    """Return a line if our net plugin would find another number of RDMA ports. Recreated communicators can
    cope with more ports, but a kept connection is tied to the ports (rails) that it was made with.

    :param had: the number of ports at the take; 0 if they could not be read.
    :param here: this node's ports; None if they can't be read.
    """
    ports = here or ()
    if had != len(ports):
        before = f"{had} RDMA ports" if had else "RDMA ports that could not be read"
        now = "can't be read" if here is None else f"are {', '.join(map(str, here)) or 'none'}"
        return [f"the job could open {before}; here the ports {now}"]
    differences = []
    for need in rails:
        chosen = sum(port.is_chosen_by(need["hca"]) for port in ports)
        if chosen > need["ports"]:
            differences.append(
                f"the net plugin had {need['ports']} RDMA ports; here NCCL_IB_HCA chooses {chosen}"
            )
    return differences


def compare(
    layout: KeptLayout, targets: Mapping[str, str], rails: Sequence[RailRequirement], root: roots.Root
) -> tuple[list[str], list[Finding]]:
    """Return how this node differs from a tree's layout, for a job with this root folder; and warnings.

    :param targets: as for :func:`compare_links`.
    """
    links = gpu_inventory.links(list(targets.values())) if len(targets) > 1 else {}
    differences, warnings = compare_links(layout["links"], links, targets)
    for need in layout["nics"]:
        with netns.network_of(roots.pid_inside(root)):
            names = netns.usable_interfaces(ipv6=need["ipv6"])
        differences += compare_nics(
            need, [name for name in names if netns.matches_ifname(need["choice"], name)]
        )
    if rails:
        differences += compare_ports(layout["rdma_ports"], rails, rdma.ports(root))
    return differences, warnings
