"""Verdicts of fabric probes, for the tests of what shows or obeys them."""

from __future__ import annotations

from cw_snapshot.coordinator.diagnostics.fabric.verdict import (
    DrawnLink,
    FabricFault,
    FabricLink,
    InconclusiveFinding,
    NetworkVerdict,
)


def verdict(faulty=(), candidates=(), unknown=(), spines=4, leaves=4, nodes=8, prefix="") -> NetworkVerdict:
    """The verdict on a leaf-spine fabric. Links are given as "spine2 -> leaf1" or "n1:eth0 -> leaf1"."""
    cables = [(f"n{n + 1}:eth0", f"leaf{n % leaves + 1}", 0) for n in range(nodes)]
    cables += [(f"leaf{a + 1}", f"spine{b + 1}", 1) for a in range(leaves) for b in range(spines)]
    states = {"faulty": faulty, "candidate": candidates, "unknown": unknown}
    drawn, links = [], {}
    for low, high, tier in cables:
        kind, node = ("switches", None) if tier else ("nic", low.partition(":")[0])
        for source, target, tiers in ((low, high, (tier, tier + 1)), (high, low, (tier + 1, tier))):
            name = f"{source} -> {target}"
            links[name] = FabricLink(prefix + source, prefix + target, kind, node=node)
            state = next((state for state, names in states.items() if name in names), "clear")
            drawn.append(DrawnLink(links[name], tiers, state))
    return NetworkVerdict(
        faults=[FabricFault(links[name], "loss", 0.05, "50 of 1,000 probes lost (5 %)") for name in faulty],
        doubts=[InconclusiveFinding("9 of 900 probes lost (1 %)", [links[name] for name in candidates])]
        * bool(candidates),
        seconds=60,
        seen=len(links) - len(unknown),
        least_probes=3000,
        loss_bound=0.001,
        unknown=[links[name] for name in unknown],
        unknown_count=len(unknown),
        untraced={},
        silent={},
        drawn=drawn,
        suspect_flows=[],
        nodes=frozenset(f"n{n + 1}" for n in range(nodes)),
    )
