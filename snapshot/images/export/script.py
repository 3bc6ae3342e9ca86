"""Generating two files of an export for plain criu: `restore.sh`, which checks and recreates the job's files
and then runs criu, and `RESTORE.md`, which tells the user what the restore needs.

The template `_SCRIPT` defines shell functions such as `direct`, `may` and `there`, each below a comment on
its arguments. :func:`_file_lines` generates the calls to them, which take the place of `{files}`. All checks
come before the first change.

A file is `carried` if the snapshot has a copy of it. A "place" is a folder, FIFO or socket path that criu
needs. A missing folder is recreated if it is temporary (`volatile`) and the take has allowed that (`made`).
"""

from __future__ import annotations

import os
import shlex
import stat
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.descriptors import needs
from cw_snapshot.snapshot.files.proc_sys import open_files
from cw_snapshot.snapshot.files.records import FileRecord, primary_records
from cw_snapshot.snapshot.files.take import required_paths
from cw_snapshot.snapshot.files.take.required_paths import PathKind
from cw_snapshot.snapshot.images.export import access
from cw_snapshot.snapshot.images.metadata import privileges

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_PERMISSIONS = 0o7777
_PATHS_A_LINE = 256
"""How many paths one command in `restore.sh` gets. Even that many paths of the greatest length fit into a
program's arguments.
"""

CARRIED = "carried"
"""The folder, next to the images, that holds the job's files that were stored in the snapshot."""
LOCK = "lock.nft"

_SCRIPT = """\
#!/bin/sh
# Restores {title} with criu alone; see RESTORE.md.
# The job lives as long as this script: SIGTERM, or Ctrl-C, ends both. CRIU names another criu, with options
# if needed; HOLD names a file that the rebuilt job waits for before it resumes.
set -eu
umask 022
cd "$(dirname "$0")"

# criu calls this script, too, at each of its stages.
if [ -n "${{CRTOOLS_SCRIPT_ACTION:-}}" ]; then
    [ "$CRTOOLS_SCRIPT_ACTION" = post-restore ] && [ -n "${{HOLD:-}}" ] || exit 0
    : > rebuilt
    while [ ! -e "$HOLD" ]; do sleep 0.05; done
    exit 0
fi

fail() {{
    printf 'restore.sh: %s\\n' "$*" >&2
    exit 1
}}

[ "$(id -u)" = 0 ] || fail "run it as root"
criu=${{CRIU:-criu}}
command -v "${{criu%% *}}" >/dev/null || fail "there is no ${{criu%% *}}: RESTORE.md explains how to get it"
case "${{HOLD:-/}}" in /*) ;; *) fail "HOLD must be a path that begins with /" ;; esac
[ -z "${{HOLD:-}}" ] || [ ! -e "$HOLD" ] || fail "$HOLD already exists; the job would not wait"
# criu would steal the sockets of a running job. It holds the lock, too.
exec 8>running
flock --nonblock 8 || fail "the job that was restored here is still running"
rm -f rebuilt

# direct UID|UID PATH...: root follows no user's symbolic link, and what is there has one of these owners.
direct() {{
    uids=$1 && shift
    found=$(namei -mo -- "$@" 2>/dev/null | grep -a '^ *lrwx' | grep -av '^ *l[rwx]*  *root ') &&
        fail "a path of the job leads through a user's symbolic link: $found"
    found=$(stat -L --printf '%n belongs to uid %u\\0' -- "$@" 2>/dev/null |
        grep -azEv " ($uids)$" | tr '\\0' ' ')
    [ -z "$found" ] || fail "$found(expected: $uids)"
}}

# trusted WHAT: more than the job's owner may do.
trusted() {{
    [ "${{TRUST:-}}" = 1 ] || fail "$1; if you trust whoever wrote this snapshot, set TRUST=1"
}}

# may UID TEST PATH...: the job's owner owns those that exist, or passes this test(1) on them.
may() {{
    uid=$1 how=$2 && shift 2
    for path; do shift && {{ [ ! -e "$path" ] || set -- "$@" "$path"; }}; done
    if gid=$(id -g "$uid" 2>/dev/null); then groups=--init-groups; else gid=65534 groups=--clear-groups; fi
    found=$(setpriv --reuid="$uid" --regid="$gid" "$groups" -- /bin/sh -c \\
        'for path; do [ -O "$path" ] || [ "$0" "$path" ] || printf " %s" "$path"; done' "$how" "$@")
    [ -z "$found" ] || trusted "uid $uid may not open (test $how):$found"
}}

# may_make UID PATH: if it is gone, the job's owner could make it.
may_make() {{
    above=$2
    while [ ! -e "$above" ] && [ -n "$above" ]; do above=${{above%/*}}; done
    [ "$above" = "$2" ] || {{ may "$1" -w "$above/" && may "$1" -x "$above/"; }}
}}

# unchanged COPY FILE: a file that is stored in the snapshot must be as it was, or gone.
unchanged() {{
    [ ! -e "$2" ] || cmp -s -- "$1" "$2" || fail "$2 is not as it was; move it away, and it will be recreated"
}}

# collector PATH: criu connects the job's datagram sockets to those outside it.
collector() {{
    [ -S "$1" ] || fail "the job sends to $1: start what listens there, or use cw-snapshot restore"
}}

# untouched TIME FILE: criu compares only the size of a file that the job writes in place.
untouched() {{
    [ ! -e "$2" ] || [ "$(stat -L -c %.9Y -- "$2")" = "$1" ] ||
        fail "$2 has been written to since; if it is a copy of the file as it was: touch -d @$1 FILE"
}}

# unlocked KIND ACCESS FIRST LAST FILE: criu would wait for ever for a lock that somebody else has.
unlocked() {{
    [ -e "$5" ] || return 0
    if [ "$1" = flock ]; then
        flock -n "--$2" -- "$5" true || fail "somebody else has locked $5; lslocks shows who"
        return
    fi
    id=$(stat -L -c '%d %i' -- "$5") && device=${{id% *}}
    device=$(printf %02x:%02x $((device >> 8 & 0xfff)) $((device & 0xff | device >> 12 & 0xfff00)))
    id=$device:${{id#* }}
    while read -r _ kind _ access pid file first last; do
        case "$file $kind" in "$id POSIX" | "$id OFDLCK") ;; *) continue ;; esac
        [ "$2-$access" = shared-READ ] || [ "$first" -gt "$4" ] ||
            {{ [ "$last" != EOF ] && [ "$last" -lt "$3" ]; }} || fail "pid $pid has locked $5"
    done < /proc/locks
}}

# folder MODE OWNER PATH: a temporary folder of the job is made if it is gone.
folder() {{
    [ -e "$3" ] || {{ mkdir -p -m "$1" -- "$3" && chown -h -- "$2" "$3"; }}
}}

# there COPY MODE OWNER FILE: so is a file that is stored in the snapshot or that the job appends to.
there() {{
    [ ! -e "$4" ] || return 0
    mkdir -p -- "${{4%/*}}/"
    (
        umask 077 && set -C && exec 7>"$4" && [ -f /proc/self/fd/7 ] &&
            cp --sparse=always -- "$1" /proc/self/fd/7 &&
            chown -- "$3" /proc/self/fd/7 && chmod -- "$2" /proc/self/fd/7
    )
    printf 'restore.sh: made %s\\n' "$4" >&2
}}

{files}
{lock}
# In a pid namespace of its own the job's pids are free; criu is its first process and ends when the
# job has ended. Its own pids start above the job's pids.
status=0
exec 9<&0  # else a command in the background reads nothing
unshare --pid --mount --ipc --fork --kill-child --mount-proc \\
    sh -c 'echo {floor} > /proc/sys/kernel/ns_last_pid && exec setsid "$@"' sh \\
    $criu restore --images-dir "$PWD" --log-file restore.log -v2 --action-script ./restore.sh \\
    {options} <&9 9<&- &
job=$!
trap 'kill -KILL "$job"' HUP INT TERM
wait "$job" || status=$?
{unlock}
[ "$status" = 0 ] || grep -s 'Error (' restore.log >&2 || true
exit "$status"
"""

_OPTIONS = (
    "--tcp-established",
    "--network-lock nftables",
    "--ext-unix-sk",
    "--file-locks",
    "--link-remap",
    "--manage-cgroups=ignore",
)
"""The command line options with which an export's `restore.sh` runs criu. They match those that our own
restore sends over RPC (`criu.options.restore_options`).
"""

_PAGE = """\
# {title}

The images of criu {criu} are in this folder, with all memory in them. Read access exposes the job's
keys, tokens and data. Anyone who can write them can run code as root during a restore.

    ./restore.sh

as root restores the job without cw-snapshot. The script lives as long as the job, and kills it when it is
interrupted or gets a SIGTERM; `setsid ./restore.sh &` leaves both in the background.

It needs util-linux{nft}, and criu {criu} or newer. If your distribution's criu is older,
cw-snapshot's bundle has one: `CRIU=/opt/cw-snapshot/lib/cw-snapshot/criu/criu` names it.
You also need:


- no other running copy of the job: both would write to the same files;
- a CPU with the instructions of the one it was taken on, kernel {kernel} or one like it;
- the programs, libraries and data that the job had open, {files} files, at the same paths with the same
  content. criu compares sizes and, of libraries, build-ids, and names in `restore.log` what differs. It does
  not compare the content of data;
{more}
"""


@dataclass(frozen=True, slots=True)
class ExportedTree:
    """The inputs for `restore.sh` and `RESTORE.md`."""

    title: str
    """The heading for `RESTORE.md` and `restore.sh`, which names the exported job, snapshot and node."""
    metadata: TreeMetadata
    """The tree's metadata, as :func:`cw_snapshot.snapshot.images.metadata.describe.metadata` wrote it."""
    files: Sequence[FileRecord]
    pipes: Mapping[str, int]
    """Maps the name of each pipe between the job and a process outside it to the job's standard stream (0, 1
    or 2) that it was. `restore.sh` gives the job its own stream of that number instead.
    """
    pid_floor: int
    """The pid above which the job's new pid namespace allocates, so that criu gets none of the job's pids."""
    table: str
    """The name of the nftables table that drops the packets of the job's TCP connections until both ends are
    restored; empty if the job has no connections.
    """
    owner: int
    """Uid of the job's recorded owner."""
    privileges: Sequence[str]
    """The privileges that criu's images ask for beyond the rights of the job's owner."""
    collectors: Sequence[str] = ()
    """Paths of the datagram sockets outside the job that it is connected to."""
    remade: Sequence[str] = ()
    """The folders in which criu, as root, recreates the job's unix sockets and deleted files. `restore.sh`
    checks that the job's owner may write to them. Empty if the owner is root.
    """


def script(tree: ExportedTree) -> bytes:
    """Return the text of `restore.sh`."""
    options = list(_OPTIONS)
    options += [f"--inherit-fd {shlex.quote(f'fd[{fd}]:{pipe}')}" for pipe, fd in tree.pipes.items()]
    if tree.metadata["shell_job"]:
        options.append("--shell-job")
    lock_network = ""
    unlock_network = ""
    if tree.table:
        lock_network = (
            f"# What the job's connections send before both ends exist would break them.\nnft -f {LOCK}\n"
        )
        unlock_network = f"nft delete table inet {shlex.quote(tree.table)} 2> /dev/null || true"
    text = _SCRIPT.format(
        title=" ".join(tree.title.split()),
        files="".join(f"{line}\n" for line in _file_lines(tree)),
        lock=lock_network,
        floor=tree.pid_floor,
        options=" \\\n    ".join(options),
        unlock=unlock_network,
    )
    return os.fsencode(text)


def _owner_lines(files: Sequence[FileRecord], places: Sequence[required_paths.RequiredPath]) -> list[str]:
    """Return the lines of `restore.sh` that check that each path of the job has the expected owner, and leads
    through no user's symbolic link. Each line checks many paths: a command for each path would take a second
    for a training job's libraries.
    """
    # The keys are regular expressions for the uids that may own a path.
    paths_by_uids: dict[str, list[str]] = {}
    for place in places:
        is_owner_known = place.mode != 0
        uids = f"{place.uid}|0" if is_owner_known else ".*"
        paths_by_uids.setdefault(uids, []).append(place.path)
    for record in files:
        is_public = not record.writable and record.mode & stat.S_IROTH
        uids = f"{record.uid}|0" if is_public else str(record.uid)
        paths_by_uids.setdefault(uids, []).append(record.path)

    lines = []
    for uids, paths in paths_by_uids.items():
        for start in range(0, len(paths), _PATHS_A_LINE):
            quoted_paths = map(shlex.quote, paths[start : start + _PATHS_A_LINE])
            lines.append(" \\\n    ".join([f"direct {shlex.quote(uids)}", *quoted_paths]))
    return lines


def _lock_lines(metadata: TreeMetadata) -> Iterator[str]:
    for lock in needs.from_metadata(metadata).locks:
        if lock.kind != "lease":  # criu does not wait for one
            last = lock.start + lock.length - 1 if lock.length else sys.maxsize
            access = "exclusive" if lock.write else "shared"
            yield shlex.join(["unlocked", lock.kind, access, str(lock.start), str(last), lock.path])


def _kernel_file_lines(tree: ExportedTree) -> list[str]:
    return [
        f"[ -e {shlex.quote(file.path)} ] || "
        + shlex.join(["fail", f"the job holds {file.path}, which is not here"])
        for file in open_files.from_metadata(tree.metadata)
        if file.kind is open_files.KernelFileKind.NODE
    ]


def _folder_lines(places: Sequence[required_paths.RequiredPath]) -> Iterator[str]:
    """Yield the lines of `restore.sh` that recreate the job's temporary folders."""
    for place in places:
        may_recreate = place.volatile and place.made
        if may_recreate and place.need in (PathKind.FOLDER, PathKind.ABOVE):
            permissions = (place.mode & _PERMISSIONS) or 0o700
            yield shlex.join(["folder", f"{permissions:o}", f"{place.uid}:{place.gid}", place.path])


def _file_lines(tree: ExportedTree) -> list[str]:
    """Return the lines of `restore.sh` that check the job's files and folders, followed by the lines that
    recreate missing ones. Every argument is quoted for the shell.
    """
    files = primary_records(tree.files)
    places = required_paths.from_metadata(tree.metadata)
    checks = [shlex.join(["trusted", line]) for line in tree.privileges]
    checks += [shlex.join(["collector", path]) for path in tree.collectors]
    checks += _owner_lines(files, places)
    checks += access.lines(tree.metadata, tree.files, places, tree.owner)
    checks += [shlex.join(["may_make", str(tree.owner), f"{folder}/.cw-new"]) for folder in tree.remade]
    checks += _kernel_file_lines(tree)
    checks += _lock_lines(tree.metadata)

    changes = list(_folder_lines(places))
    for record in files:
        is_appended_to = record.writable and record.append
        copy = f"{CARRIED}/{carried_name(record)}" if record.carried else "/dev/null"
        is_mtime_recorded = record.ino != 0  # else the take could not inspect the file
        if record.carried and not is_appended_to:
            checks.append(shlex.join(["unchanged", copy, record.path]))
        elif record.in_place and is_mtime_recorded:
            seconds, fraction = divmod(record.mtime_ns, 10**9)
            checks.append(shlex.join(["untouched", f"{seconds}.{fraction:09}", record.path]))
        if record.carried or is_appended_to:
            needs_trust = privileges.needed_by_files([record], tree.owner)
            checks += [
                f"[ -e {shlex.quote(record.path)} ] || trusted {shlex.quote(line)}" for line in needs_trust
            ]
            mode = f"{record.mode & _PERMISSIONS:o}"
            owner = f"{record.uid}:{record.gid}"
            changes.append(shlex.join(["there", copy, mode, owner, record.path]))
    return checks + changes


def carried_name(record: FileRecord) -> str:
    """Return the name that a file stored in the snapshot has in the export."""
    return record.carried.replace("/", "-")


def _network_instructions(tree: ExportedTree) -> list[str]:
    requirements = []
    connections = [socket for socket in tree.metadata["sockets"] if socket["kind"] == "tcp"]
    addresses = sorted({socket["local"].rpartition(":")[0] for socket in connections})
    if addresses:
        requirements.append(f"- the addresses that it used: {', '.join(addresses)}.")
    remote_ends = {socket["remote"] for socket in connections if socket["remote"]}
    local_ends = {socket["local"] for socket in connections}
    if remote_ends - local_ends:
        requirements.append(
            "\nIt has connections to other nodes. They come back if all nodes are restored together:\n"
            "\n    HOLD=/tmp/go ./restore.sh\n"
            "\non each, and when every folder has a file `rebuilt`, `touch /tmp/go` on all of them.\n"
            "Connections to anything else are reset."
        )
    return requirements


def instructions(tree: ExportedTree) -> bytes:
    """Return the text of `RESTORE.md`."""
    files = primary_records(tree.files)
    unstored = [record for record in files if not record.carried]
    written = sorted(record.path for record in unstored if record.writable and not record.append)
    places = [place for place in required_paths.from_metadata(tree.metadata) if place.path != "/"]
    requirements = [
        f"- the folder `{place.path}`;" for place in places if place.need in (PathKind.FOLDER, PathKind.ABOVE)
    ]
    requirements += [f"- the FIFO `{place.path}`;" for place in places if place.need is PathKind.FIFO]
    requirements += [f"- `{path}`, which the job writes to, with the size it had;" for path in written]
    requirements += _network_instructions(tree)
    if "tuning" in tree.metadata:
        requirements.append(
            "\nThe job has set a CPU affinity, NUMA policy, I/O priority, timer slack, coredump filter or\n"
            "TCP option that criu alone drops. For the first two, run the script under `numactl`."
        )
    text = _PAGE.format(
        title=tree.title,
        criu=tree.metadata["platform"]["criu"],
        kernel=tree.metadata["platform"]["kernel"],
        nft=", nft" if tree.table else "",
        files=len(files),
        more="\n".join(requirements),
    )
    return os.fsencode(text)
