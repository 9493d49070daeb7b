"""ShuffleNet with group norm in place of BatchNorm, for shufflenet.toml."""

from torch import nn
from torchvision.models import shufflenet_v2_x0_5


def with_group_norm(num_classes: int) -> nn.Module:
    """Groups of eight channels, as in narrow_resnet."""
    model = shufflenet_v2_x0_5(num_classes=num_classes)
    for name, module in list(model.named_modules()):
        if isinstance(module, nn.BatchNorm2d):
            model.set_submodule(name, nn.GroupNorm(module.num_features // 8, module.num_features))
    return model
