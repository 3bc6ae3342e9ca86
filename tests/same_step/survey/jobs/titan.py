"""The shape of torchtitan: fully_shard by block, mixed precision, activation checkpoints, its own clipping. MESH=flat is its default, FSDP alone."""

# imports: torch.distributed.fsdp torch.distributed.tensor
import torch.distributed._functional_collectives as funcol
from base import *
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard


def main():
    shape = ((world,), ("shard",)) if os.environ.get("MESH") else ((2, world // 2), ("replicate", "shard"))
    mesh = dist.device_mesh.init_device_mesh("cpu", shape[0], mesh_dim_names=shape[1])
    model = GPT(tied=False)
    how = dict(mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    for at, block in enumerate(model.blocks):
        model.blocks[at] = fully_shard(checkpoint_wrapper(block), **how)
    fully_shard(model, **how)
    opt = torch.optim.AdamW(model.parameters(), 3e-3, foreach=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(opt, lambda n: min(1, (n + 1) / 8))
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        opt.zero_grad()
        x, y = tokens()
        guess = model(x)
        loss = F.cross_entropy(guess.flatten(0, 1).float(), y.flatten())
        del guess
        loss.backward()
        norm = nn.utils.get_total_norm([p.grad for p in model.parameters()], foreach=True).full_tensor()
        nn.utils.clip_grads_with_norm_(list(model.parameters()), 1.0, norm, foreach=True)
        opt.step()
        schedule.step()
        say(
            "step",
            step,
            loss=funcol.all_reduce(loss.detach(), "sum", dist.group.WORLD).item(),
            norm=norm.item(),
        )
    final(model=model)


main()
