"""The time limits of all phases of takes, restores and migrations, some of them computed from the job's size.
Define new ones here, not where they are used.

Deadlines don't end work that advances. A node reports its progress once a second, and new progress restarts
the limit of a phase that moves pages outside a pause. Each answer keeps its phase open for another second.

`Phase` in barrier.py explains the phases. A constant with the name of a phase is its limit, except for `HOLD`
and where a function below says otherwise. In the functions, `max_pause` is the user's limit on the pause, and
`stop` means `take --stop`, which ends the job and so may pause it for longer.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.snapshot.kernel.timing import GPU_UNLOCK_LIMIT, RestoreLimits, TakeLimits

_SECOND = timedelta(seconds=1)
_MIB = 1 << 20
_GIB = 1 << 30

OPEN = 30 * _SECOND
"""Time for criu to start. It probes the kernel, which takes 50 ms, or seconds on a loaded machine."""
LATE_NODE = 5 * _SECOND
"""How late a healthy node may be in any phase of a take. Among thousands, some node always is."""
RETRY = 0.2 * _SECOND
"""How long to wait before a failed take, migration or restore is tried a second time; twice that before the
third, and so on.
"""
GIVE_UP = 30 * _SECOND
"""How long criu gets to abort cleanly before it is killed. It is generous, because killing criu in the middle
of a dump may harm the job.
"""
GO = 10 * _SECOND
"""Time for a tree to resume."""
LATE_AGENT = 15 * _SECOND
"""The longest that a recovery keeps asking a silent agent, if its tree still renews its lease."""
LATE_RESTORE = 30 * _SECOND
"""How long a restore waits for a node that is up, once that has missed the usual limit of 10 or 15 s."""
NIC_USE = 30 * _SECOND
"""Time for an agent to ask all net plugins of its node, which may be stopped, whether they use a NIC."""
NIC_MARKS = 2 * _SECOND
"""How often an agent tells containers with a network of their own which NICs are disabled."""
STOP_GRACE = 10 * _SECOND
"""Time between the SIGTERM and the SIGKILL of `cw-snapshot stop`."""
NETWORK = _SECOND
"""The time added to a phase's limit for the messages between the coordinator and the nodes."""
PAGES = 24 * 3600 * _SECOND
"""The time limit of a phase that reads or stores pages. It is generous, because the job runs meanwhile, and a
lost node is noticed sooner by its broken gRPC stream.
"""
UPLOAD_REPEATS = 2
"""How often a node of a take repeats a request on which the store's backend has given up. Each time the
backend has its whole patience again.
"""
UPLOAD_REPEAT_WAIT = _SECOND
"""The wait before that, for errors on which a backend gives up at once."""
RENEWED_BY_PROGRESS = (Phase.PLAN, Phase.OPEN, Phase.FETCH, Phase.PAGES, Phase.UPLOAD, Phase.AHEAD)
"""The phases whose time limit begins anew whenever a node has moved more bytes."""
PREFLIGHT_HOLDS = _SECOND
"""A take that has stored files for longer than this before its pause examines the job again."""
PLAN = 600 * _SECOND
"""The time limit of the phase PLAN, an operation's first checks, which may have to compute digests of the
job's files, or ask the store for every pack of the previous snapshot.
"""
GPU = 1800 * _SECOND
"""Time for the GPU memory of all nodes to reach the host, or to return. It only catches hangs: each node has
a shorter limit for its own copy (snapshot/kernel/timing.py).
"""
HOLD = 300 * _SECOND
"""How long a half-restored, stopped tree waits for the job's other trees before its node kills it. The wait
applies twice: before the tree's pages are written, and after. It begins anew while the others write pages.
"""
ADVANCE = HOLD / 10
"""How often the coordinator of a restore tells the waiting trees that others still write pages."""
NCCL_LEASE = 10 * _SECOND
"""Ranks whose NCCL calls are held back for a take resume by themselves if they hear nothing from the worker
for this long.
"""
NCCL_WATCHDOG = 0.2 * _SECOND
"""The wait between destroying the NCCL communicators and locking the GPUs, so that torch's watchdog thread
has ended its round of CUDA calls. It polls every 100 ms (ProcessGroupNCCL.cpp). Under the libcwnccl.so of
0.3.0 or older, torch's clock runs on, and the watchdog must also see the last NCCL calls complete.
"""
QUIESCE_RETRY = 0.3 * _SECOND
"""How long the ranks run between two tries to reach a quiesce point."""
DIAL = 10 * _SECOND
"""Time for a migration's destination to connect to its source."""
FLOW_ACK = 10 * _SECOND
"""Time for a container's kernel to acknowledge a byte on a *test flow*: a connection that begins without a
SYN, as a migrated one does. A lost packet is sent again after 3 and 9 s.
"""
FLOW_HELD = 60 * _SECOND
"""How long the receiving end of that flow stays open, unless the sender resets it."""
CLAIMS_DIAL = 3 * _SECOND
"""Time for each step in which a tree connects to the first tree of its deduplication group. A tree *claims*
each new chunk there, so that only one of the group stores it. Connecting begins before the pause.
"""
CLAIMS_ANSWER = 30 * _SECOND
"""How long a tree waits for the answer to its claims. After that it stores its chunks without asking."""
PROGRESS = _SECOND
"""How often a node reports its progress."""
OUTCOME_RETRY = 0.2 * _SECOND
"""How often a node with a paused tree asks whether its migration was committed or aborted."""
DISCARD = 120 * _SECOND
"""Time for the kernel to free the memory of a migration's source tree."""
SPARE_POLL = _SECOND
"""How often a spare, which may wait for months, checks whether it has got a tree. This delays no tree."""
SURVEY_KEPT = 300 * _SECOND
"""How long an agent keeps the summary of a survey after the last turn has ended. In a *survey*, the one
standby that has the *turn* asks all nodes about its job, for the other standbys too (messages/surveys.py).
"""
STANDBY = 10 * _SECOND
"""How long the agent waits for a container's cw-standby to send or accept one message."""
SIGNAL_DELIVERY = 0.7 * _SECOND
"""Time for a wrapped pod to pass on its stop signal, once it may. A saved job stays paused meanwhile."""
POLL = _SECOND / 20
"""The interval of polling loops during which a job is kept waiting, as in a pause or a recovery."""
GPU_PROOF = 60 * _SECOND
"""How long a rank that shows no GPU work must live after a take, for that take to have gone well."""
SILENCE = 2 * _SECOND
"""How long an agent may take to say which jobs it runs before its node counts as silent. That alone never
gets a node declared dead.
"""
PROBE = _SECOND
"""Time for a node's kernel to accept or refuse a connection."""
UNREADY_PROBE = 1.2 * _SECOND
"""As `PROBE`, for a node that is reported to be down already. Each round of calls may wait this long. It
outlasts TCP's first retransmission, so that one lost packet does not hide a node that still runs a tree.
"""
GONE = 15 * _SECOND
"""How long a node must show no sign of life before a standby runs its job elsewhere."""
SLOW_NODE = 600 * _SECOND
"""How long a job that its scheduler has requeued waits for an agent whose node is up, but that does not
answer.
"""
HURRIED_ABORT = 0.3 * _SECOND
"""How long a recovery gives a take or migration that is stuck on a dead node to abort. Then it interrupts
that operation's cleanup (coordinator/host/signals.py).
"""
_CONNECTION = _SECOND / 1000
"""The time that each TCP connection of a tree adds to the limits for dumping and restoring that tree. criu
needs about a third of this time to dump a connection, and less to rebuild one.
"""
_TREE = _SECOND / 100
"""The time that each tree adds to the default pause limit. With 2,048 trees, that allows for `LATE_NODE` in
each of the pause's four phases. A smaller job rarely has a late node in more than one.
"""
ROLLBACK = 180 * _SECOND
"""How long `recover` waits for a job's containers to begin their restore, or to try it again."""
FIRST_STEP = 60 * _SECOND
"""How long `recover` watches the restored job's output for its first training step."""


@dataclass(frozen=True, slots=True)
class DeadlineInputs:
    """The sizes of a tree from which its time limits are computed."""

    processes: int
    private_bytes: int
    connections: int = 0
    file_bytes: int = 0
    """For a restore: the size of the tree's stored files, which include the shared memory that criu reads."""


def take_limits(
    size: DeadlineInputs, max_pause: timedelta, *, stop: bool, gpu_seconds_per_byte: float = 0.0
) -> TakeLimits:
    """Return the time limits for the steps of one tree's take. The dump or the shadows may use all of
    `max_pause`. Nothing gets more, except with `stop`, where the job ends anyway.

    :param gpu_seconds_per_byte: expected time to copy GPU memory to the host and back.
    """
    skeleton = 10 * _SECOND + _SECOND * size.processes / 100 + _CONNECTION * size.connections
    shadow = 2 * LATE_NODE + _SECOND * size.private_bytes / _GIB + _CONNECTION * size.connections
    return TakeLimits(
        open=OPEN,
        stop=stop_limit(max(skeleton, max_pause) if stop else max_pause),
        skeleton=max(skeleton, max_pause) if stop else max_pause,
        shadow=max(shadow, max_pause) if stop else max_pause,
        hold=shadow if stop else min(shadow, max_pause),
        give_up=GIVE_UP,
        pause=None if stop else max_pause,
        gpu_seconds_per_byte=gpu_seconds_per_byte,
    )


def stop_limit(max_pause: timedelta) -> timedelta:
    """Return how long a take waits for a tree's threads to stop, as for one that reads from a slow mount.

    A thread may hang for good. So the wait ends early enough for the error to name that thread, before
    another node gives up the pause.
    """
    return max(max_pause - 2 * NETWORK, max_pause / 2)


def collapse_limit(candidate_bytes: int) -> timedelta:
    """Return the time limit for merging this many bytes of a job's small pages into huge pages: twice the
    time that it usually takes.
    """
    return 5 * _SECOND + 5 * _SECOND * candidate_bytes / _GIB


def restore_limits(size: DeadlineInputs) -> RestoreLimits:
    """Return the time limits of one tree's restore. Private memory counts too, since criu's forks copy the
    page tables of what was loaded into it.
    """
    skeleton = 30 * _SECOND + _SECOND * size.processes / 20 + _CONNECTION * size.connections
    skeleton += _SECOND * (size.private_bytes / (8 * _GIB) + size.file_bytes / (256 * _MIB))
    return RestoreLimits(skeleton=skeleton, go=GO)


def pause_for_sockets(sockets: int, *, moving: bool) -> timedelta:
    """Return what a tree's sockets add to the default pause limit, in whole seconds. A migration gets more,
    because it also rebuilds and reroutes them.
    """
    time_per_socket = 3 * _CONNECTION if moving else _CONNECTION
    return _whole_seconds(time_per_socket * sockets)


def pause_for_trees(trees: int) -> timedelta:
    """Return what so many trees add to the default pause limit, in whole seconds."""
    return _whole_seconds(_TREE * trees)


def _whole_seconds(duration: timedelta) -> timedelta:
    return duration // _SECOND * _SECOND


def freeing(nbytes: int) -> timedelta:
    """Return the time limit for the kernel to free this much memory of killed processes."""
    return _SECOND * nbytes / (2 * _GIB)


def pause(max_pause: timedelta, *, stop: bool) -> timedelta:
    """Return how long a tree that is stopped for a take waits for the job's other trees, before its node
    aborts and resumes it: `max_pause`, and at least a fixed, generous time with `take --stop`.
    """
    return max(HOLD, max_pause) if stop else max_pause


def take_phases(max_pause: timedelta, *, gpu: bool = False) -> dict[Phase, timedelta]:
    """Return how long the coordinator waits for all nodes to finish each phase of a take.

    The pause has one budget, which any phase may use up: among thousands of nodes, some vote is always late.
    A node aborts by itself when its tree has been paused for `max_pause`, so waiting longer would gain
    nothing.
    """
    return {
        Phase.PLAN: PLAN,
        Phase.CUT: GPU,
        Phase.DOWN: GPU,
        Phase.UP: GPU,
        Phase.LOCK: GPU,
        Phase.HOLD: GPU,
        Phase.OPEN: 2 * OPEN if gpu else PLAN,  # without GPUs there is no phase PLAN, and this does its work
        Phase.STOP: max_pause + NETWORK,
        Phase.SKELETON: max_pause + NETWORK,
        Phase.SHADOW: max_pause + NETWORK,
        Phase.GO: max(max_pause, GO) + NETWORK + (GPU if gpu else timedelta()),
        Phase.RELEASE: GPU,
        Phase.PAGES: PAGES,
        Phase.UPLOAD: PAGES,
    }


def undo_limit(*, gpu: bool) -> timedelta:
    """Return how long nodes may take to report their trees' state after an aborted take. A copy of GPU memory
    to the host must finish before it is copied back.
    """
    return GIVE_UP + 2 * GPU if gpu else GIVE_UP


def restored_hold(*, gpu: bool) -> timedelta:
    """Return how long a restored tree waits for the other trees, which may still be copying GPU memory."""
    return HOLD + GPU if gpu else HOLD


def restore_phases(*, gpu: bool = False) -> dict[Phase, timedelta]:
    """Return how long the coordinator waits for all nodes to finish each phase of a restore."""
    return {
        Phase.PLAN: PLAN,
        Phase.FETCH: PAGES,
        Phase.SKELETON: HOLD,
        Phase.PAGES: PAGES,
        Phase.GO: 2 * GO + NETWORK + (GPU if gpu else timedelta()),
        Phase.COMPLETE: GO + NETWORK + (GPU_UNLOCK_LIMIT + GPU if gpu else timedelta()),
    }


def migration_phases(max_pause: timedelta) -> dict[Phase, timedelta]:
    """Return how long the coordinator waits for all nodes to finish each phase of a migration. During the
    pause, the nodes' own deadlines expire first.
    """
    paused_phases = (
        Phase.STOP,
        Phase.SKELETON,
        Phase.REBUILD,
        Phase.YIELD,
        Phase.WENT,
        Phase.SWITCH,
        Phase.GO,
    )
    limits_while_running = {Phase.PLAN: PLAN, Phase.AHEAD: PAGES, Phase.OPEN: PLAN, Phase.COMPLETE: DISCARD}
    return limits_while_running | dict.fromkeys(paused_phases, max_pause + NETWORK)


def quiesce_limits(nccl_timeout: timedelta) -> tuple[timedelta, timedelta]:
    """Return how long ranks may make no progress in the first try to reach a quiesce point, and how long any
    try may last.
    """
    return nccl_timeout / 30, nccl_timeout


def step_wait(setting: timedelta | None, *, stop: bool = False) -> timedelta:
    """Return how long a take or migration waits at most for the end of a training step. By default a take
    that ends the job waits less, since it may have only the 30 s of a preemption notice.
    """
    if setting is not None:
        return setting
    return (10 if stop else 60) * _SECOND


def nccl_probe(nccl_timeout: timedelta) -> timedelta:
    """Return the time limit of a test connection between two nodes. It lets TCP repeat its SYN at least twice
    (RFC 6298), and the other node's worker answer late.
    """
    return max(LATE_NODE + NETWORK, nccl_timeout / 15)


def nccl_lease(nccl_timeout: timedelta) -> timedelta:
    """Return how long ranks whose NCCL calls are held back for a take wait for the worker, before they resume
    by themselves.

    Ranks whose worker has died begin to recreate their communicators this much later than the other ranks. So
    it must be well below the time for which those wait for them (`nccl_timeout`).
    """
    return min(NCCL_LEASE, nccl_timeout / 2)


def nccl_up(nccl_timeout: timedelta, gpu_bytes: int) -> timedelta:
    """Return how long a rank waits for the other ranks while it recreates its NCCL communicators. This is
    `nccl_timeout` plus the time to copy `gpu_bytes` to the host and back at 1 GB/s, which the others may
    still be doing after an aborted take.
    """
    return nccl_timeout + 2 * _SECOND * gpu_bytes / 1e9


def nccl_resumed(up: timedelta) -> timedelta:
    """Return how long it may take until ranks have recreated their NCCL communicators, or have given up. They
    may first have to finish destroying the old ones (phase DOWN).
    """
    return 2 * up + GO


def loss_poll_seconds(looks: int, nodes: int) -> float:
    """Return how many seconds a waiting standby sleeps before it looks again whether its job has lost a tree.

    :param looks: how often it has looked.
    """
    return min(0.5 + looks / 10, 5.0) + nodes / 50


def survey_turn_seconds(nodes: int) -> float:
    """Return how long a standby may survey and act before another gets the turn. To end a job's survivors
    takes seven rounds of calls, at 7 ms a node.
    """
    return 10 + nodes / 20


def survey_poll_seconds(nodes: int) -> float:
    """Return how long `recover` sleeps between two surveys of all nodes, while standbys do the work. However
    large the job is, it asks at most 200 nodes a second, and leaves the relays to the restore.
    """
    return max(RETRY.total_seconds(), nodes / 200)


def arbiter_round(trees: int) -> timedelta:
    """Return the time in which one agent answers each standby of a job once, at 4 ms each and half load."""
    return trees * _SECOND / 100


def rescue_begin_seconds(nodes: int) -> float:
    """Return how long `recover` waits for a standby to begin saving the surviving ranks' state (the *rescue*
    of a same-step recovery), before it does that itself. Those ranks wait much longer.
    """
    # Allow for two sleeps of the standbys: one until the next survey, and one until the rescuer reads it.
    return GIVE_UP.total_seconds() + 2 * loss_poll_seconds(0, nodes)


def adoption_poll_seconds(waited: float) -> float:
    """Return how long to sleep before asking again whether all trees of a job have started under our wrapper,
    so that they can be recorded as one job (adopted). Some may never start.
    """
    return min(max(waited / 10, 0.5), 60.0)


def container_poll_seconds(waited: float) -> float:
    """Return how many seconds to sleep before asking the nodes again whether a job's new containers have
    started. The interval grows with the seconds already `waited`.
    """
    return min(max(waited / 10, 0.2), 5.0)
