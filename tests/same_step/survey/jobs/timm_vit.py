"""A timm ViT with a moving average and stochastic depth."""

# imports: timm timm.data timm.loss timm.optim timm.scheduler timm.utils
from timm_common import *

train(
    timm.models.VisionTransformer(
        16, 4, num_classes=10, embed_dim=32, depth=2, num_heads=2, drop_path_rate=0.1
    )
)
