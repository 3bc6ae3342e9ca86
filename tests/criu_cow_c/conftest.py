"""Builds of the C parts: as installed, and with sanitizers."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.snapshot.native import native_dir
from tests.support.build import WARNINGS, compile_c
from tests.support.shared import shared

SOURCES = Path(__file__).parents[2] / "native/criu_cow"
HERE = Path(__file__).parent
MASK = ("dump/mask_scan.c", "dump/mask_read.c", "dump/mask_ranges.c", "dump/old_kernel.c", "base/env.c")
LARGE_FILES = ("-D_FILE_OFFSET_BITS=64",)
"""The names by which criu calls libc: pread64, open64."""
AS_IN_CRIU = ("-rdynamic", "-Wl,--no-as-needed", "-l:libnftables.so.1")
"""criu exports its functions, and is linked to libnftables."""
SANITIZERS = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-fno-omit-frame-pointer")


def build(name: str, folder: Path, *sources: str, options: tuple[str, ...] = SANITIZERS) -> Path:
    local = [HERE / f"{name}.c"] if (HERE / f"{name}.c").exists() else []
    files = local + [SOURCES / source for source in sources]
    return compile_c(files, folder / name, *WARNINGS, f"-I{SOURCES}", *options)


@pytest.fixture(scope="session")
@shared
def drivers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Programs that call single C parts, with sanitizers; and a target for them, without."""
    folder = tmp_path_factory.mktemp("drivers")
    return {
        "shadow": build(
            "shadow_driver", folder, "dump/shadow.c", "base/inject.c", "base/journal.c", "base/tasks.c"
        ),
        "mask": build("mask_driver", folder, *MASK, options=(*SANITIZERS, *LARGE_FILES)),
        "links": build("links_driver", folder, "dump_fixes/unlinked_files.c", "base/env.c"),
        "lock": build(
            "lock_driver", folder, "base/nft_tables.c", "base/env.c", options=(*SANITIZERS, *AS_IN_CRIU)
        ),
        "resume": build(
            "dying",
            folder,
            "tools/resume_stopped.c",
            "base/tasks.c",
            *(f"resume/{source.name}" for source in (SOURCES / "resume").glob("*.c")),
            options=(*SANITIZERS, "-Wl,--wrap=ptrace,--wrap=syscall,--wrap=waitid"),
        ),
        "trap": build("trap_driver", folder, "dump_fixes/pending_trap.c"),
        "vmflags": build(
            "vmflags_driver",
            folder,
            "dump/vmflags.c",
            "dump/timers.c",
            "base/env.c",
            "base/orphans.c",
            "dump_fixes/orphans_dump.c",
            "base/tasks.c",
        ),
        "target": build("target", folder, options=("-lpthread",)),
    }


@pytest.fixture(autouse=True)
def no_leak_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leak checker starts a process at exit; behind unshare(CLONE_NEWPID) that one is in
    another pid namespace and both wait for ever."""
    monkeypatch.setenv("ASAN_OPTIONS", "detect_leaks=0")


@pytest.fixture(scope="session", params=["installed", "sanitized"])
@shared
def programs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with cw-init, cw-keeper and cw-ranks."""
    if request.param == "installed":
        return native_dir()
    folder = tmp_path_factory.mktemp("sanitized")
    build(
        "cw-init",
        folder,
        "init/init.c",
        "init/init_identity.c",
        "init/init_log.c",
        "init/init_options.c",
        "init/init_container.c",
        "base/fresh_proc.c",
        "init/io_uring_filter.c",
        "init/kill_all.c",
        "init/safe_open.c",
        "base/tasks.c",
    )
    build("cw-keeper", folder, "guard/shadow_tracer.c")
    build("cw-ranks", folder, "tools/ranks.c")
    return folder
