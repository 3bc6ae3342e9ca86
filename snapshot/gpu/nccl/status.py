"""The declared type of the status that libcwnccl.so reports (docs/internals/nccl-library.md)."""

from typing import Annotated, Any, NotRequired, TypedDict

from cw_snapshot._system.json_types import hex_bytes, matching

_UInt64 = Annotated[int, range(1 << 64)]
# Keys and ids go into commands to other processes, so their form is checked too.
_CountKey = Annotated[str, matching("[0-9a-f]{16}(:[0-9]{1,9}:[0-9]{1,9})?")]


class NcclCommunicator(TypedDict):
    id: Annotated[str, hex_bytes(8)]
    rank: int
    size: int
    fresh: NotRequired[Annotated[str, matching("([0-9a-f]{256})?")] | None]


class NcclSteps(TypedDict):
    number: _UInt64
    longest_ms: _UInt64
    before: _UInt64
    after: _UInt64
    live: _UInt64
    stands: bool
    trimmed: bool
    failure: str


class NcclKeeping(TypedDict):
    obstacle: str
    released: bool


class NcclStatus(TypedDict, total=False):
    """The status of one process. If it does not answer, there are only `pid`, `state` and `why`."""

    pid: int
    """Added by the reader."""
    # `FIRST_FIELDS`:
    state: str
    why: str
    busy: bool
    comms: list[NcclCommunicator]
    counts: dict[_CountKey, int]
    refusals: list[Any]
    verbs: bool
    # `NEWER_FIELDS`:
    connects: bool
    release: int
    settings: dict[str, str]
    address: str
    # Still later versions have added these, each by itself:
    why_no_rdma: str
    steps: NcclSteps
    keep: NcclKeeping
    fabric: bool
    ranks_per_root: int


FIRST_FIELDS = frozenset({"state", "why", "busy", "comms", "counts", "refusals", "verbs"})
"""The fields that every version of the library reports."""
NEWER_FIELDS = frozenset({"connects", "release", "settings", "address"})
"""The fields that came together with `connects`."""
