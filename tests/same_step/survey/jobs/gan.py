"""The DCGAN loop: one generated batch serves the discriminator's step and then the generator's."""

from base import *


def main():
    G, D = (
        DDP(nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 768))),
        DDP(nn.Sequential(nn.Linear(768, 32), nn.LeakyReLU(0.2), nn.Linear(32, 1))),
    )
    g, d = torch.optim.Adam(G.parameters(), 2e-4), torch.optim.Adam(D.parameters(), 2e-4)
    data = loader(images(STEPS * 16), 8)
    torch.manual_seed(1 + rank)
    for step, (x, _) in enumerate(data):
        D.zero_grad()
        real = F.softplus(-D(x.flatten(1))).mean()
        real.backward()
        fake = G(torch.randn(8, 16))
        wrong = F.softplus(D(fake.detach())).mean()
        wrong.backward()
        d.step()
        G.zero_grad()
        fooled = F.softplus(-D(fake)).mean()
        fooled.backward()
        g.step()
        say("step", step, d=(real + wrong).item(), g=fooled.item())
    final(G=G, D=D)


main()
