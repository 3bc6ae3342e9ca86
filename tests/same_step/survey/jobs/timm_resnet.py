"""A timm ResNet with a moving average. As in every real one, some BatchNorm has more than 256 channels."""

# imports: timm timm.data timm.loss timm.optim timm.scheduler timm.utils
from timm_common import *

train(
    timm.models.ResNet(
        timm.models.resnet.Bottleneck,
        (1, 1, 1, 1),
        num_classes=10,
        channels=(8, 8, 16, int(os.environ.get("LAST", 80))),
    )
)
