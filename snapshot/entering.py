"""How criu is started so that it can dump a tree: as root, in the tree's namespaces, once we trust them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot import containers
from cw_snapshot.snapshot.containers import MountNamespace, Namespace, UserNamespace
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import tool
from cw_snapshot.snapshot.preflight.rules import PreflightRefusedError

_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_NSENTER = {"pid": "--pid", "net": "--net", "mnt": "--mount"}


class NamespaceChangedError(CwError):
    """Process {pid} moved to another namespace ({kinds}) after the take had checked it. The job keeps
    running.

    Fix: take again, which checks the new namespace.
    """

    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class Entrance:
    """The checked namespaces of a tree. Keep it until criu has exited: it holds them open."""

    root: int
    namespaces: tuple[Namespace, ...]

    def command(self, criu: Criu, preload: Path | None) -> list[str]:
        """The command line of `criu swrk`, still without the descriptor number."""
        options = [f"{_NSENTER[n.kind]}={n.path}" for n in self.namespaces if not n.is_ours]
        entering = [tool("nsenter", _PATH), *options, "--"] if options else []
        return [*entering, *criu.command("swrk", preload=preload)]

    def environment(self, runtime_dir: Path) -> dict[str, str]:
        """Only what criu needs: it would read HOME and CRIU_CONFIG_FILE."""
        return {"PATH": _PATH, "XDG_RUNTIME_DIR": str(runtime_dir)}

    def confirm(self) -> None:
        """Call it when criu has frozen the tree: next, criu enters any namespace of the root that is not its
        own and runs tar and ip for it. It refuses a user namespace below the root itself (criu/namespaces.c).

        :raises NamespaceChangedError: the root has left one of the checked namespaces.
        """
        if left := [n.kind for n in self.namespaces if not n.has(self.root)]:
            raise NamespaceChangedError(pid=self.root, kinds=", ".join(left))


def entrance(root: int) -> Entrance:
    """Open and check the namespaces of the tree of `root`.

    :raises PreflightRefusedError: its namespaces belong to somebody else. This holds regardless of
        preflight's results or options.
    :raises ProcessGoneError: it has exited.
    """
    try:
        pids, network, mounts = Namespace(root, "pid"), Namespace(root, "net"), MountNamespace(root)
        users = UserNamespace(root)  # last: a user must leave ours, for good, to make any of the others
    except (FileNotFoundError, ProcessLookupError) as error:
        raise procfs.ProcessGoneError(pid=root) from error
    if why := users.why_foreign() or mounts.why_foreign():
        raise PreflightRefusedError([containers.refusal(root, why)])
    return Entrance(root, (pids, network, mounts, users))
