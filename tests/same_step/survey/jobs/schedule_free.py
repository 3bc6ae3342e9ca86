"""schedulefree's MNIST example: its optimizer changes the weights for each evaluation, and back."""

# imports: schedulefree
import schedulefree
from base import *

raw = convnet()
model = DDP(raw)
opt = schedulefree.AdamWScheduleFree(raw.parameters(), 0.0025)
train, val = loader(images(160), 8), images(16)[:]
for epoch in range(STEPS // 10):
    model.train()
    opt.train()
    for x, y in train:
        opt.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        opt.step()
        say("step", epoch, loss=loss.item())
    model.eval()
    opt.eval()
    with torch.no_grad():
        say("val", epoch, loss=F.cross_entropy(model(val[0]), val[1]))
final(model=raw)
