"""The second half of a rescue: the tensors of the plan's target step come from donors or from the mirror."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.mirror.checksums import is_damaged
from cw_snapshot.coordinator.node.mirror.folders import whole_slots
from cw_snapshot.coordinator.node.same_step.files import RescueFolder
from cw_snapshot.coordinator.node.same_step.hooks import HookedRank, ask_hook
from cw_snapshot.coordinator.node.same_step.plan_excerpts import parts_of
from cw_snapshot.coordinator.protocol.messages import same_step as messages

_WRITE_TIMEOUT = timedelta(minutes=30)


def link_versions(settings: Settings, question: messages.SaveQuestion, folder: RescueFolder) -> list[int]:
    """Link the mirror's copies of the target step into the rescue. Return the ranks whose copy is damaged.

    The copies of other nodes' ranks are linked too, so that the rescue outlives another death.
    """
    stored_plan = question["kept"]
    slots = whole_slots(settings.state_dir, question["job"])
    parts = parts_of(stored_plan, [slot.stamp.rank for slot in slots])
    planned_slots = []
    for slot in slots:
        # The token is a random number that tells this run of the step from any other.
        rank, step, token = slot.stamp
        if rank in parts and (step, token) == (stored_plan["plan"]["target"], parts[rank].get("token")):
            planned_slots.append(slot)
    with ThreadPoolExecutor(len(planned_slots) or 1) as threads:
        verdicts = list(threads.map(lambda slot: is_damaged(slot.path, slot.stamp), planned_slots))
    damaged = []
    for slot, fails_checksum in zip(planned_slots, verdicts, strict=True):
        if fails_checksum:  # the rank then gets its other copy, if that node lives
            damaged.append(slot.stamp.rank)
        else:
            folder.link(f"tensors-{slot.stamp.rank}", slot.path)
    return damaged


def write_tensors(
    ranks: list[HookedRank], stored_plan: messages.StoredReplayPlan, folder: RescueFolder
) -> None:
    """Have one donor of each group on this node write its tensors."""
    parts = parts_of(stored_plan, [rank.rank for rank in ranks])
    donors = {}
    for rank in ranks:
        part = parts.get(rank.rank)
        if part and part["is_donor"]:
            donors[part["group"]] = rank

    sizes = {group: _announced_bytes(donor) for group, donor in donors.items()}
    # Before any writes: the donors of a node write at once, and each would find room for itself alone.
    has_room = folder.choose_memory(sum(sizes.values()), stored_plan)

    def write_group(group: int) -> None:
        in_memory = has_room and sizes[group] > 0
        with folder.writing(f"tensors-{group}", sizes[group], in_memory=in_memory) as file:
            ask_hook(donors[group].pid, "tensors", [file], _WRITE_TIMEOUT, step=stored_plan["plan"]["target"])

    with ThreadPoolExecutor(len(donors) or 1) as threads:
        list(threads.map(write_group, donors))


def _announced_bytes(rank: HookedRank) -> int:
    """Return how many bytes a donor will write at least."""
    size = ask_hook(rank.pid, "size").get("bytes")
    return max(size, 0) if isinstance(size, int) else 0
