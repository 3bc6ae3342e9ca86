"""Checkpoints and weights of PyTorch code in a repository (docs/guides/checkpoints.md).

This runs inside the training process and needs no root. The names in `__all__` are public.
"""

from importlib.util import find_spec

if find_spec("torch") is None:
    raise ModuleNotFoundError(
        "cw_snapshot.torch needs PyTorch, which this Python does not have. Fix: install cw-snapshot into the "
        "environment of your training, or run `pip install torch` in this environment.",
        name="torch",
    )

from cw_snapshot._system.distribution import warn_if_library_is_hidden
from cw_snapshot.torch._torch_versions import refuse_old_torch

refuse_old_torch()
warn_if_library_is_hidden()

from cw_snapshot.tensors.creation import init_repository  # noqa: E402
from cw_snapshot.tensors.exchange.exporting import export_checkpoint  # noqa: E402
from cw_snapshot.tensors.exchange.importing import import_checkpoint  # noqa: E402
from cw_snapshot.torch._checkpoints import Reader, Writer  # noqa: E402
from cw_snapshot.torch._follower import Follower, Update  # noqa: E402
from cw_snapshot.torch._publisher import Publisher  # noqa: E402

__all__ = [
    "Follower",
    "Publisher",
    "Reader",
    "Update",
    "Writer",
    "export_checkpoint",
    "import_checkpoint",
    "init_repository",
]
