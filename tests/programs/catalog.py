"""The programs under test, and how each is taken."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Program:
    """One test, and one row of docs/reference/programs.md."""

    name: str
    job: str
    """A script in jobs/ and its argument."""
    version: str
    """A command that prints the version."""
    doing: str
    stop: bool = False
    """Taken with --stop. Otherwise the job runs on after the take and is then killed."""
    restore: tuple[str, ...] = ()
    """Options of the restore."""
    user: str | None = None
    steps: int = 50
    """To wait for after the restore."""
    restore_refused: str = ""
    """For a documented limit that the take warns of: words of the restore's refusal."""
    migrate_refused: str = ""
    """For a documented limit: words of the migration's refusal."""
    only_in_transaction: bool = False
    """That refusal comes only if the migration meets a transaction."""
    nodes: int = 1
    run: tuple[str, ...] = ()
    """Options of the start."""

    @property
    def how(self) -> str:
        take = "`take --stop`" if self.stop else "`take`"
        take = f"`run {' '.join(self.run)}`, {take}" if self.run else take
        return f"{take}, `restore {' '.join(self.restore)}`" if self.restore else take


def _package(name: str) -> str:
    return f"""python -c 'from importlib.metadata import version; print(version("{name}"))'"""


_WANDB = ("wandb", "trainings.py with_wandb", _package("wandb"), "logging a torch training, offline")
_MLFLOW = ("MLflow", "trainings.py with_mlflow", _package("mlflow"), "logging a torch training to SQLite")
_SKLEARN = ("scikit-learn", "batch.py scikit_learn", _package("scikit-learn"), "cross-validating, `n_jobs=2`")
_LOCKED = " locked "
"""The words differ by whether the plan, the pre-copy or the pause meets the lock."""
_STREAMING = "streaming a shard from outside, with [the guide's lines](../guides/programs.md#streamed-data)"

PROGRAMS = (
    Program(*_WANDB, stop=True),
    Program(*_WANDB),
    Program("wandb with media", "trainings.py with_wandb_media", _package("wandb"),
            "the same, and logging a table after the restore", stop=True),
    Program(*_MLFLOW, stop=True, migrate_refused=_LOCKED, only_in_transaction=True),
    Program(*_MLFLOW, restore_refused=" database", migrate_refused=_LOCKED, only_in_transaction=True),
    Program("torch DataLoader", "trainings.py data_loader", _package("torch"),
            "feeding a training from 2 forkserver workers, new ones each epoch", steps=110),
    Program("JAX", "distributed.py jax_training", _package("jax"), "training on two nodes, with gloo",
            nodes=2, run=("--hide-gap", "jaxlib")),
    Program("Ray", "distributed.py ray_actors", _package("ray"),
            "calling actors on a second node, a new one every 15 steps", nodes=2,
            restore=("--files", "rewind")),
    Program("webdataset", "streaming.py with_webdataset", _package("webdataset"), _STREAMING,
            migrate_refused="outside the job"),
    Program("boto3", "streaming.py with_boto3", _package("boto3"), _STREAMING,
            migrate_refused="outside the job"),
    Program(*_SKLEARN),
    Program("multiprocessing", "batch.py manager", "python -V",
            "a Pool that replaces its workers, updating a Manager's dict under a lock"),
    Program("uvicorn", "servers.py uvicorn", _package("uvicorn"), "serving HTTP with 2 workers"),
    Program("OpenJDK", "servers.py java", "java --version", "serving HTTP from a thread pool"),
    Program("Go", "servers.py go", "go version", "serving HTTP with net/http"),
    Program("Node.js", "servers.py node", "node --version", "serving HTTP with a worker thread and timers"),
    Program("nginx", "servers.py nginx", "nginx -v", "serving files; master as root, 2 workers as nobody"),
    Program("memcached", "servers.py memcached", "memcached -V", "incrementing a counter, as nobody"),
    Program("Redis", "servers.py redis", "redis-server --version",
            "incrementing a counter, with an append-only file", stop=True),
    Program("PostgreSQL", "servers.py postgresql", "postgres -V",
            "inserting in an open transaction while other sessions read", stop=True, user="nobody"),
    Program("SQLite", "batch.py sqlite", "python -c 'import sqlite3; print(sqlite3.sqlite_version)'",
            "inserting in transactions, in WAL mode", stop=True, migrate_refused=_LOCKED),
    Program("tmux -D", "batch.py tmux_foreground", "tmux -V", "passing keystrokes to a detached shell"),
    Program("tmux", "batch.py tmux", "tmux -V", "the same, as a daemon"),
)  # fmt: skip
