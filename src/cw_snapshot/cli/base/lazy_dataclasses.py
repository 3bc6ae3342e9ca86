"""The name by which programs that measure a command give it the same start as `cli/entry.py` does."""

from cw_snapshot.coordinator.host.lazy_dataclasses import compile_methods_lazily

__all__ = ["compile_methods_lazily"]
