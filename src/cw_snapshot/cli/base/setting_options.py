"""The options that override settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import click

from cw_snapshot.cli.base.parameters import Decorator, SettingOption
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.storage.format.compression import Compression

_option = partial(click.option, cls=SettingOption)
_OPTION_BY_SETTING: dict[str, Decorator] = {
    "repository": _option(
        "--repo",
        "repository",
        metavar="URL",
        help="The repository: a path, or an s3://, gs:// or az:// URL.",
    ),
    "cluster": _option(
        "--cluster",
        metavar="FILE",
        help="The cluster file: the nodes' addresses and the coordinator's certificate.",
    ),
    "passphrase_file": _option(
        "--passphrase-file",
        metavar="FILE",
        help="File with the passphrase of an encrypted repository.",
    ),
    "key_file": _option("--key-file", metavar="FILE", help="Key file of an encrypted repository."),
    "max_pause": _option(
        "--max-pause",
        metavar="DURATION",
        help="Abort if the job would pause for longer than this (default: 5s, plus 1s for every 1,000 "
        "sockets; 10m for a migration with GPUs).",
    ),
    "carry_size": _option(
        "--carry-size",
        metavar="SIZE",
        help=(
            "Store the large files that the job is writing in the snapshot, up to this total size (default: "
            "32M)."
        ),
    ),
    "gpu_custom_storage": _option(
        "--gpu-custom-storage",
        is_flag=True,
        default=None,
        help="Copy GPU memory to pinned memory outside the job. Needs driver 615.",
    ),
    "threads": _option(
        "--threads", type=int, help="How many threads read, compress and store the job's memory."
    ),
    "trust": _option(
        "--trust",
        is_flag=True,
        default=None,
        help="Also restore setuid files, and uids or capabilities that the job's owner lacks.",
    ),
    "limit_memory": _option(
        "--limit-memory",
        metavar="SIZE",
        help="Memory for buffers (default: a quarter of the available memory, up to 8G for a snapshot).",
    ),
    "compression": _option(
        "--compression",
        type=click.Choice([choice.value for choice in Compression]),
        help=(
            "fast saves CPU time; small saves space; auto compresses more while uploads are the bottleneck "
            "(default: auto)."
        ),
    ),
}


def with_key_settings(names: tuple[str, ...]) -> tuple[str, ...]:
    """Any repository may be encrypted, so the options for its key always come with --repo."""
    if "repository" not in names:
        return names
    after = names.index("repository") + 1
    return (*names[:after], "passphrase_file", "key_file", *names[after:])


def add_options(function: Callable[..., Any], names: Sequence[str], json_help: str) -> Callable[..., Any]:
    """Add an option for each of the settings `names`, and --json, --state-dir and --config."""
    function = _option("--config", type=GivenPath(), help="Use this configuration file.")(function)
    function = _option("--state-dir", type=GivenPath(), help="Use this state directory.")(function)
    function = click.option("--json", is_flag=True, help=json_help)(function)
    for name in reversed(names):
        function = _OPTION_BY_SETTING[name](function)
    return function
