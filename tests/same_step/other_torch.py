"""Starts the hook on a torch that has changed, and trains: other_torch.py OUT gone|changed NAME [compile]

Only the hook sees the change, since a new release of torch would have adapted its own callers.
"""

import operator
import sys
from pathlib import Path

import torch

from cw_snapshot.same_step import control

out = Path(sys.argv[1])
change, path, *habits = sys.argv[2:]
owner_path, _, name = path.rpartition(".")
owner = operator.attrgetter(owner_path)(torch)


class ChangedModule(type(owner)):
    def __getattribute__(self, wanted):
        if wanted != name or not sys._getframe(1).f_globals["__name__"].startswith("cw_snapshot"):
            return super().__getattribute__(wanted)
        if change == "changed":
            return lambda *, new_argument: None
        raise AttributeError(f"no attribute {name}")


plain_call = torch.nn.Module.__call__
plain_backward = torch.autograd.backward
if out.name == "hooked":
    owner.__class__ = ChangedModule
    control.start()
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
if "compile" in habits:
    model = torch.compile(model, backend="aot_eager", fullgraph=True)
else:
    assert torch.autograd.backward is plain_backward
assert torch.nn.Module.__call__ is plain_call
assert not torch._C._len_torch_dispatch_stack()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with (out / f"losses.{torch.distributed.get_rank()}").open("w") as log:
    for _ in range(10):
        loss = model(torch.randn(4)).square().sum()
        loss.backward()
        optimizer.step()
        torch.distributed.all_reduce(loss.detach())
        print(loss.item(), file=log)
