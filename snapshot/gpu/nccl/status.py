"""The declared type of the status that libcwnccl.so reports (docs/internals/nccl-library.md).

That library is our wrapper of NCCL inside each rank. A job keeps the version that it was started with, so the
newer fields may be missing.
"""

from typing import Annotated, Any, NotRequired, TypedDict

from cw_snapshot._system.json_types import hex_bytes, matching

_UInt64 = Annotated[int, range(1 << 64)]
# Keys and ids go into commands to other processes, so their form is checked too.
_CountKey = Annotated[str, matching("[0-9a-f]{16}(:[0-9]{1,9}:[0-9]{1,9})?")]


class NcclCommunicator(TypedDict):
    id: Annotated[str, hex_bytes(8)]
    """Equal on all ranks, and across takes."""
    rank: int
    size: int
    fresh: NotRequired[Annotated[str, matching("([0-9a-f]{256})?")] | None]
    """The new unique id from which the communicator is recreated, on the rank that has made that id."""


class NcclSteps(TypedDict):
    """The training steps that a rank has ended, for a take between two (docs/internals/nccl.md)."""

    number: _UInt64
    longest_ms: _UInt64
    """The longest of the last 16 steps."""
    before: _UInt64
    """The GPU allocator's bytes before its cache was freed. `after` were left, and `live` are in use."""
    after: _UInt64
    live: _UInt64
    stands: bool
    """Whether the training's thread waits at the end of a step."""
    trimmed: bool
    """Whether that thread has freed the allocator's cache."""
    failure: str


class NcclKeepStatus(TypedDict):
    """Reported only by a rank that was started to keep its communicators through a take."""

    obstacle: str
    """Why they can't be kept; empty if they can."""
    released: bool
    """Whether the rank has given up its connections and its peers' GPU memory for this take."""


class NcclOfferStatus(TypedDict):
    """Reported only by a rank of a fleet's job (docs/internals/nccl-offer.md)."""

    decision: str
    """`open`, `accepted` or `declined`. The cause for declining is among the rank's refusals."""
    added: str
    """The `NAME=VALUE` words that we have added to its environment, once it has accepted."""


class NcclStatus(TypedDict, total=False):
    """The status of one process. If it does not answer, there are only `pid`, `state` and `why`."""

    pid: int
    """Added by the reader."""
    # `FIRST_FIELDS`:
    state: str
    """`running`, `frozen`, `armed`, `going-down`, `down`, `going-up` or `lost`."""
    why: str
    """The last failure, or why the rank left the take. `freeze` clears it."""
    busy: bool
    """Whether `counts` may still change."""
    comms: list[NcclCommunicator]
    counts: dict[_CountKey, int]
    """How many NCCL calls were made, by a communicator's `ID`, or by `ID:FROM:TO` between two ranks."""
    refusals: list[Any]
    """The features of NCCL in use that stand against a take."""
    verbs: bool
    """Whether our stand-in for libibverbs is in use."""
    # `NEWER_FIELDS`:
    connects: bool
    """Whether the library can connect communicators as soon as it has recreated them."""
    release: int
    """NCCL's version, numbered as by ncclGetVersion."""
    settings: dict[str, str]
    """The variables that a take checks, as NCCL has read them."""
    address: str
    """The IP address at which NCCL listens to set up communicators."""
    # Still later versions have added these, each by itself:
    why_no_rdma: str
    """Why the choice of a network fell back to TCP, or empty."""
    steps: NcclSteps
    keep: NcclKeepStatus
    offer: NcclOfferStatus
    fabric: bool
    """Whether NCCL has imported memory by a fabric handle."""
    ranks_per_root: int
    """How many ranks may share a root; 0 if NCCL has only one."""
    simulates: bool
    """Whether NCCL can simulate collectives to connect them. Such a library can also launch them."""
    confirmed: _UInt64
    """The number of the last `confirm` after which the GPU has completed an NCCL call, or 0."""


FIRST_FIELDS = frozenset({"state", "why", "busy", "comms", "counts", "refusals", "verbs"})
"""The fields that every version of the library reports."""
NEWER_FIELDS = frozenset({"connects", "release", "settings", "address"})
"""The fields that came together with `connects`. A take needs them; a restore does not."""
