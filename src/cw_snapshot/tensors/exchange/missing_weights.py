"""A program that asks transformers which weights of a model it would not find among some tensors.

It reads `{"config": TEXT, "tensors": [[name, dtype, shape], ...]}` and prints `{"missing": [name, ...]}`. It
may run in the training's Python, so it imports nothing of cw-snapshot.
"""

from __future__ import annotations

import json
import sys
from contextlib import redirect_stdout
from importlib import import_module
from typing import Any


def missing_weights(question: dict[str, Any]) -> list[str]:
    """Run transformers' own loader, with all its renaming and tying, on tensors that have no memory."""
    torch = import_module("torch")
    transformers = import_module("transformers")
    fields = json.loads(question["config"])
    # Only classes of transformers itself are built, so no code that the config names is run.
    if fields.get("model_type") not in transformers.CONFIG_MAPPING:
        sys.exit(f"it has no model of the type {fields.get('model_type')!r}")
    config = transformers.CONFIG_MAPPING[fields["model_type"]].from_dict(fields)
    named = (getattr(transformers, name, None) for name in fields.get("architectures") or ())
    kinds = [one for one in named if isinstance(one, type) and issubclass(one, transformers.PreTrainedModel)]
    kind: Any = kinds[0] if kinds else transformers.MODEL_MAPPING[type(config)]
    state = {
        name: torch.empty(shape, dtype=getattr(torch, dtype), device="meta")
        for name, dtype, shape in question["tensors"]
    }
    _, report = kind.from_pretrained(
        None,
        config=config,
        state_dict=state,
        device_map="meta",
        attn_implementation="eager",
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    mismatched = [one if isinstance(one, str) else one[0] for one in report["mismatched_keys"]]
    return sorted([*report["missing_keys"], *mismatched])


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        answer = missing_weights(json.load(sys.stdin))
    json.dump({"missing": answer}, sys.stdout)
