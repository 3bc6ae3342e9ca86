"""The shape of diffusers' train_unconditional.py: its UNet, noise schedule and EMAModel."""

# imports: diffusers.models.unets.unet_2d diffusers.training_utils diffusers.schedulers.scheduling_ddpm
import diffusers
import diffusers.training_utils
from base import *


def main():
    raw = diffusers.UNet2DModel(
        8,
        3,
        3,
        layers_per_block=1,
        block_out_channels=(8, 8),
        norm_num_groups=4,
        add_attention=False,
        down_block_types=("DownBlock2D",) * 2,
        up_block_types=("UpBlock2D",) * 2,
    )
    ema = diffusers.training_utils.EMAModel(raw.parameters(), use_ema_warmup=True)
    model = DDP(raw)
    noising = diffusers.DDPMScheduler(100)
    opt = torch.optim.AdamW(raw.parameters(), 1e-3)
    data = loader(images(STEPS * 8, 8), 4)
    torch.manual_seed(1 + rank)
    for step, (x, _) in enumerate(data):
        noise = torch.randn(x.shape)
        times = torch.randint(100, (len(x),))
        loss = F.mse_loss(model(noising.add_noise(x, noise, times), times).sample, noise)
        loss.backward()
        nn.utils.clip_grad_norm_(raw.parameters(), 1.0)
        opt.step()
        opt.zero_grad()
        ema.step(raw.parameters())
        say("step", step, loss=loss.item())
    final(model=raw)
    ema.copy_to(raw.parameters())
    final(ema=raw)


main()
