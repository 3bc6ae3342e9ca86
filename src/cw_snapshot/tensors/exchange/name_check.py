"""Checks that transformers would find its weights in an export for `from_pretrained`."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from cw_snapshot._system.json_types import checked
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.tensors.engine_names import MODEL_CONFIG, EngineNames
from cw_snapshot.tensors.exchange.errors import ExportRefusedError
from cw_snapshot.tensors.exchange.saved_names import SavedNamesAnswer, SavedNamesQuestion
from cw_snapshot.tensors.layout import Piece

_CHECK_SECONDS = 600
_log = logging.getLogger("cw_snapshot")


@dataclass(frozen=True)
class PretrainedNames:
    """How `save_pretrained` would write a model's tensors."""

    names: EngineNames = field(default_factory=EngineNames)
    tied: Mapping[str, str] = field(default_factory=dict)
    """The weights that it leaves out, each with the weight that it is tied to."""


def check_names(
    tensors: Mapping[str, Piece], config: bytes, python: str | os.PathLike[str] | None, *, trusted: bool
) -> PretrainedNames:
    """Refuse unless transformers finds all of the model's weights among these tensors. Return how it would
    save them.

    transformers makes up the weights that it does not find, and only warns. It is asked in another process,
    which builds the model on the meta device.

    :param python: a Python that has transformers. The default is this Python, if this has transformers.
    :param trusted: the config was saved with these tensors. That suffices if transformers can't be asked.
    """
    answer = _ask_transformers(tensors, config, python)
    if isinstance(answer, str):
        _refuse_or_warn_unchecked(answer, needs_answer=bool(python) or not trusted)
        return PretrainedNames()

    missing = answer["missing"]
    if missing:
        raise ExportRefusedError(
            what=f"transformers would fill {len(missing)} of the model's tensors with random numbers",
            fix="name the model's key with --prefix, and its config with --files. If the model is meant to "
            "lack these tensors, add --no-check",
            evidence=[
                f"it looks for {missing[:3]!a}",
                f"the folder would have {list(tensors)[:3]!a}",
            ],
        )

    if answer["unconverted"]:
        _log.warning(
            "warning: %d tensors, such as %a, may not be as save_pretrained writes them. For another "
            "program than this transformers, load the export and call save_pretrained.",
            len(answer["unconverted"]),
            answer["unconverted"][0][:200],
        )
    parts = {
        (name, tuple(shape)): [(part, tuple(sizes)) for part, sizes in rows]
        for (name, shape), rows in answer["parts"]
    }
    return PretrainedNames(EngineNames(parts), answer["tied"])


def _refuse_or_warn_unchecked(why: str, *, needs_answer: bool) -> None:
    if needs_answer:
        raise ExportRefusedError(
            what=f"nothing shows that its tensors have the names that {MODEL_CONFIG} calls for. transformers "
            "fills the tensors that it does not find with random numbers",
            fix="name a Python that has transformers and accelerate with --python. Or add --no-check, and "
            "look at `missing_keys` of `from_pretrained(..., output_loading_info=True)` yourself",
            evidence=[f"transformers could not be asked: {why[:300]!a}"],
        )
    _log.warning(
        "warning: transformers could not be asked (%a), so the tensors keep their names from the "
        "training, which only its version of transformers may read. Name its Python with --python.",
        why[:300],
    )


def _ask_transformers(
    tensors: Mapping[str, Piece], config: bytes, python: str | os.PathLike[str] | None
) -> SavedNamesAnswer | str:
    """Run `saved_names.py` and return its answer, or the reason why it gives none."""
    if python is None:
        has_transformers = "transformers" in sys.modules or find_spec("transformers") is not None
        if not has_transformers:
            return "this Python does not have it"
    question: SavedNamesQuestion = {
        "config": config.decode(errors="replace"),
        "tensors": [(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()],
    }
    python_flags = ["-I"] if sys.flags.isolated and python is None else []
    try:
        process = subprocess.run(
            [python or sys.executable, *python_flags, Path(__file__).with_name("saved_names.py")],
            input=json.dumps(question).encode(),
            # Kernels from the hub are downloaded code, and refuse the meta device.
            env=os.environ | {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"},
            capture_output=True,
            timeout=_CHECK_SECONDS,
            check=False,
        )
        if process.returncode:
            lines = process.stderr.decode(errors="replace").strip().splitlines()
            return lines[-1] if lines else f"status {process.returncode}"
        return checked(parse_object(process.stdout), SavedNamesAnswer, "its answer")
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        return str(error)
