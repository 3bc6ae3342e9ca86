"""The triplet example of pytorch-metric-learning: a miner picks the pairs, and the loss remembers earlier batches."""

# imports: pytorch_metric_learning.losses pytorch_metric_learning.miners
from base import *
from pytorch_metric_learning import losses, miners

raw = convnet(32)
model = DDP(raw)
opt = torch.optim.Adam(raw.parameters(), 0.01)
criterion = losses.CrossBatchMemory(
    losses.ContrastiveLoss(), 32, memory_size=64, miner=miners.MultiSimilarityMiner()
)
for step, (x, y) in enumerate(loader(images(STEPS * 32), 16)):
    opt.zero_grad()
    loss = criterion(model(x), y)
    loss.backward()
    opt.step()
    say("step", step, loss=loss.item())
final(model=raw, memory=criterion)
