"""Re-exports `compile_methods_lazily` for programs that measure a command.

They call it so that the command starts as fast as it does through `cli/entry.py`.
"""

from cw_snapshot.coordinator.host.lazy_dataclasses import compile_methods_lazily

__all__ = ["compile_methods_lazily"]
