"""The first half of a rescue: the surviving ranks stop, save their journals, and report what they have."""

from __future__ import annotations

import hashlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import cast

from cw_snapshot.coordinator.node.same_step.files import RescueFolder
from cw_snapshot.coordinator.node.same_step.hooks import HookedRank, ask_hook
from cw_snapshot.coordinator.protocol.messages import same_step as messages
from cw_snapshot.coordinator.protocol.messages.checks import check
from cw_snapshot.errors import CwError
from cw_snapshot.same_step import journal
from cw_snapshot.same_step.plan import RescueReport

_STOP_TIMEOUT = timedelta(minutes=1)


def save_journals(
    ranks: list[HookedRank], folder: RescueFolder, answer: messages.RescueAnswer, *, digests: bool
) -> None:
    """Have each rank save its journal and its copy of a peer's. Add its report or problem to `answer`."""
    # A journal's size is not known beforehand, so the rank allocates its pages.
    in_memory = folder.fits_in_memory(2 * journal.MOST_BYTES * len(ranks), [rank.pid for rank in ranks])

    def rescue_rank(rank: HookedRank) -> None:
        # The copy is named after the rank that holds it, until the report says whose journal it is.
        provisional_name = f"mirror-of-{rank.rank}"
        try:
            with (
                folder.writing(f"journal-{rank.rank}", in_memory=in_memory) as journal_file,
                folder.writing(provisional_name, in_memory=in_memory) as peer_journal_file,
            ):
                reply = ask_hook(rank.pid, "rescue", [journal_file, peer_journal_file], _STOP_TIMEOUT)
            # The job wrote this. Unchecked, a wrong report would cost the answer of the whole node.
            check(reply, RescueReport, "Its report")
            report = cast(RescueReport, reply)
            peer_rank = int(report["mirrored"]["rank"])
            (folder.path / provisional_name).rename(folder.path / f"mirror-{peer_rank}")
            if digests:
                _digest_fingerprints(report)
            answer["reports"].append(report)
        except (CwError, OSError, KeyError, TypeError, ValueError) as error:
            answer["problems"].append(f"rank {rank.rank} could not be rescued: {error}")

    with ThreadPoolExecutor(len(ranks) or 1) as threads:
        list(threads.map(rescue_rank, ranks))


def _digest_fingerprints(report: RescueReport) -> None:
    """Replace each step's list of fingerprints by one hash of it, which makes the report smaller."""
    for summary in (report["own"], report["mirrored"]):
        summary["fingerprints"] = [
            (step, [int.from_bytes(hashlib.blake2b(repr(prints).encode(), digest_size=16).digest())])
            for step, prints in summary["fingerprints"]
        ]
