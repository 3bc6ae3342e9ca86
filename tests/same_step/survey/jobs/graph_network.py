"""The batched GCN of PyTorch Geometric's multi-GPU example."""

# imports: torch_geometric
import torch_geometric as geometric
from base import *


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.head = (
            geometric.nn.GCNConv(8, 32),
            geometric.nn.GCNConv(32, 32),
            nn.Linear(32, 2),
        )

    def forward(self, x, edges, batch):
        return self.head(
            geometric.nn.global_mean_pool(
                self.second(F.dropout(self.first(x, edges).relu(), 0.5, self.training), edges), batch
            )
        )


graphs = [
    geometric.data.Data(torch.randn(10, 8), torch.randint(10, (2, 30)), y=torch.randint(2, (1,)))
    for _ in range(80)
]
sampler = torch.utils.data.DistributedSampler(graphs)
raw = Network()
model = DDP(raw)
opt = torch.optim.Adam(raw.parameters(), 0.01)
total = torch.zeros(2)
for epoch in range(STEPS // 10):
    sampler.set_epoch(epoch)
    total.zero_()
    for data in geometric.loader.DataLoader(graphs, 4, sampler=sampler):
        opt.zero_grad()
        loss = F.cross_entropy(model(data.x, data.edge_index, data.batch), data.y)
        loss.backward()
        opt.step()
        total[0] += loss.item() * data.num_graphs
        total[1] += data.num_graphs
        say("step", epoch, loss=loss.item())
    dist.all_reduce(total)
    say("epoch", epoch, loss=total[0] / total[1])
final(model=raw)
