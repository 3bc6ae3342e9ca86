"""The autoencoder of vector-quantize-pytorch, whose codebook is a moving average that forward keeps in step on all ranks."""

# imports: vector_quantize_pytorch
from base import *
from vector_quantize_pytorch import VectorQuantize


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encode = nn.Conv2d(3, 16, 4, 4)
        self.quantize = VectorQuantize(16, 32, accept_image_fmap=True)
        self.decode = nn.ConvTranspose2d(16, 3, 4, 4)

    def forward(self, x):
        codes, indices, commitment = self.quantize(self.encode(x))
        return self.decode(codes), indices, commitment


raw = Autoencoder()
model = DDP(raw)
opt = torch.optim.AdamW(raw.parameters(), 3e-4)
for step, (x, _) in enumerate(loader(images(STEPS * 16), 8)):
    opt.zero_grad()
    decoded, indices, commitment = model(x)
    loss = (decoded - x).abs().mean()
    (loss + 10 * commitment).backward()
    opt.step()
    say("step", step, loss=loss.item(), active=indices.unique().numel())
final(model=raw)
