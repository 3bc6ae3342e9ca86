"""The enwik8 example of x-transformers, with the optimizer of lion-pytorch."""

# imports: x_transformers lion_pytorch
from base import *
from lion_pytorch import Lion
from x_transformers import AutoregressiveWrapper, Decoder, TransformerWrapper

raw = AutoregressiveWrapper(
    TransformerWrapper(
        num_tokens=128, max_seq_len=32, attn_layers=Decoder(dim=32, depth=1, heads=2, rotary_pos_emb=True)
    )
)
model = DDP(raw)
opt = Lion(raw.parameters(), 1e-3, weight_decay=1e-2)
torch.manual_seed(1 + rank)
for step in range(STEPS):
    for _ in range(2):
        loss = model(tokens()[0])
        (loss / 2).backward()
    nn.utils.clip_grad_norm_(raw.parameters(), 0.5)
    opt.step()
    opt.zero_grad()
    say("step", step, loss=loss.item())
final(model=raw)
