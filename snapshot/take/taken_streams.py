"""What a take does about the streams and events that a restore would cut off.

A stream from outside the job ends with an error there. What the job could not notice is a *loss*: a finding
with the variant `LOSS`, with which a snapshot is not restored by default (restore/losses.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.descriptors import pipes
from cw_snapshot.snapshot.files.special import event_losses
from cw_snapshot.snapshot.findings import IDLE, TCP_OUTSIDE, Finding
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.network.tcp.in_transit import PortPair
from cw_snapshot.snapshot.take import downloads

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import ProcessJson


def ports_of(ends: Sequence[str]) -> PortPair:
    """Return the ports of a connection's local and remote ADDRESS:PORT."""
    local, remote = (int(end.rpartition(":")[2]) for end in ends)
    return local, remote


class TakenStreams:
    """One tree's streams. Call the methods in the order they are defined."""

    def __init__(self) -> None:
        self._transfers: set[PortPair] = set()
        self._outside_inputs: set[int] = set()
        """The inodes of the pipes and FIFOs that the job reads, and whose data comes from outside."""

    def preflight(self, tree: Tree, findings: Sequence[Finding], *, in_container: bool) -> None:
        """Note what only the running job shows."""
        busy = (finding for finding in findings if finding.code == TCP_OUTSIDE and finding.variant != IDLE)
        self._transfers = {ports_of(finding.ends) for finding in busy if finding.ends}
        self._outside_inputs = pipes.outside_inputs(findings)
        if not in_container:  # a container's stdin is connected anew
            self._outside_inputs |= pipes.unfinished_stdin(tree.root.pid)

    def after_dump(self, images: Path, tree: Tree) -> list[Finding]:
        """Edit criu's images so that cut pipes give an error, and return the findings about lost events."""
        pipes.cut(images, self._outside_inputs)
        return event_losses.after_dump(images, tree.living)

    def piped_downloads(
        self, images: Path, processes: Iterable[ProcessJson], within_job: Collection[PortPair] = ()
    ) -> list[downloads.PipeUser]:
        """Return the processes that download into a pipe.

        :param within_job: the connections that lead to the job's other trees.
        """
        commands = {process["pid"]: process.get("cmdline", []) for process in processes}
        return downloads.downloads(images, commands, self._transfers, within_job)
