"""The set-up of logging, which every command, daemon and worker calls."""

from __future__ import annotations

import logging
import os
import sys
import threading
from pathlib import Path
from types import TracebackType
from typing import TextIO

from cw_snapshot.coordinator.host.logs.handler import OUR_LOGGERS, LogHandler, installed_handler

LEVELS = {"warning": logging.WARNING, "info": logging.INFO, "debug": logging.DEBUG}
_STATE_DIR = "CW_SNAPSHOT_STATE_DIR"
_LEVEL = "CW_SNAPSHOT_LOG_LEVEL"
_log = logging.getLogger("cw_snapshot")


def set_up_logging(
    program: str, level: str | None = None, state_dir: Path | None = None, *, stream: TextIO | None = None
) -> None:
    """Send this process's records to stderr and to the state directory, and log each exception that nothing
    catches. It opens no file and starts no thread, so the process may still fork. A later call replaces an
    earlier one, but keeps its `stream`.

    :param program: names the process in each line.
    :param level: a key of `LEVELS`. With None, the level and the state directory are those that the parent
        has put into the environment.
    :param state_dir: one that only root can write; None for no files.
    :param stream: replaces stderr.
    """
    if level is None:
        level = os.environ.get(_LEVEL, "")
        state_dir = Path(os.environ[_STATE_DIR]) if os.environ.get(_STATE_DIR) else None
    handler = installed_handler() or LogHandler(program)
    handler.program = program
    handler.state_dir = state_dir
    handler.stream = stream or handler.stream
    handler.setLevel(LEVELS.get(level, logging.WARNING))
    logging.root.addHandler(handler)  # asyncio and gRPC log what escapes from our tasks and handlers
    # NOTSET leaves the level to the root logger, whose default is `warning`.
    logger_level = handler.level if handler.level < logging.WARNING else logging.NOTSET
    for name in OUR_LOGGERS:
        logging.getLogger(name).setLevel(logger_level)
    sys.excepthook = _log_uncaught
    threading.excepthook = _log_death_of_thread


def log_variables() -> dict[str, str]:
    """Return the environment variables that make a helper process log as this process does."""
    handler = installed_handler()
    if handler is None or handler.state_dir is None:
        return {}
    return {_STATE_DIR: str(handler.state_dir), _LEVEL: logging.getLevelName(handler.level).lower()}


def _log_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if isinstance(error, KeyboardInterrupt):
        sys.__excepthook__(kind, error, trace)
    else:
        _log.error("this process ends with an unexpected error", exc_info=error)


def _log_death_of_thread(death: threading.ExceptHookArgs) -> None:
    if not isinstance(death.exc_value, SystemExit):
        name = death.thread.name if death.thread else "?"
        _log.error("the thread %s ends with an unexpected error", name, exc_info=death.exc_value)
