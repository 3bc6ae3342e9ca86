"""Tells whether two command lines start the same work, though on other nodes. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256

_RENDEZVOUS = re.compile(
    r"(?<![a-z])(rdzv.id|endpoint|port|addr|address|host|ip|dist.url|init.method|coordinator)[= ]+\S+",
    re.IGNORECASE,
)
_WORD = re.compile(r"[\w-]+")
_ADDRESS = re.compile(r"\b\d{1,3}(\.\d{1,3}){3}\b")
_TIME = re.compile(r"(?<![\d.])(\d{8,}|20\d\d[-_/]\d\d|\d{4}[-_]\d{4,6}|\d\d:\d\d)([-_/:.T]\d+)*")
_ALLOCATION_VARIABLE = re.compile(
    r"^(SLURM|SRUN|PMI|OLDPWD|XDG_|KRB5)|ADDR|PORT|HOST|NODE|RDZV|TMP|DEVICE|AFFINITY", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class CommandDigests:
    """Both leave out what says where the ranks meet, such as `--rdzv_id $RANDOM`."""

    exact: str
    without_times: str


def digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:16]


def digests_of(command: Sequence[str], nodes: Collection[str] = ()) -> CommandDigests:
    """:param nodes: the names of the job's nodes."""
    node_names = set(nodes)
    # As one text, since all may be one argument of `bash -c`.
    text = _RENDEZVOUS.sub(r"\1", " ".join(command))
    text = _WORD.sub(lambda name: "" if name[0] in node_names else name[0], text)
    text = _ADDRESS.sub("", text)
    return CommandDigests(digest(text), digest(_TIME.sub("", text)))


def digest_of_variables(variables: Mapping[str, str]) -> str:
    """Return a digest of the variables that stay the same on other nodes."""
    assignments = [
        f"{name}={value}" for name, value in variables.items() if not _ALLOCATION_VARIABLE.search(name)
    ]
    return digests_of(sorted(assignments)).without_times
