from tests.support.storage.fixtures import backend, clock, no_leaked_threads, repository

__all__ = ["backend", "clock", "no_leaked_threads", "repository"]
