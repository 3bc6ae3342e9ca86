"""What the jobs with sharded state share."""

from base import *


def final_state(model, optimizer):
    """Report the weights, and all that the rank's part of the optimizer holds."""
    final(model=model)
    digest = hashlib.sha256()
    for group in optimizer.param_groups:
        for p in group["params"]:
            for v in (p, *optimizer.state.get(p, {}).values()):
                v = v.to_local() if hasattr(v, "to_local") else torch.as_tensor(v)
                digest.update(v.detach().double().numpy().tobytes())
    say("final optimizer", digest.hexdigest()[:16])


def decay_groups(model):
    return [
        {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0},
    ]
