"""ResNets that train faster on a CPU with small images. They have the usual layers, and differ only in rounding."""

from functools import cache

import torch
from torch import Tensor, nn
from torch.nn.functional import linear, pad

from rscd_nb.models import model as own_models
from rscd_nb.models import resnet50 as chapter

MAX_POSITIONS = 16  # of a 3 x 3 convolution's output; above this, torch's own kernel is faster


@cache
def _patch_rows(images: int, height: int, width: int, size: int, stride: int) -> Tensor:
    """Index of each patch's pixels among a batch's; padding has the index after the last pixel."""
    pixels = torch.arange(images * height * width).view(images, height, width)
    padded = pad(pixels, [size // 2] * 4, value=pixels.numel())
    return padded.unfold(1, size, stride).unfold(2, size, stride).flatten(3)


class MatmulConv2d(nn.Conv2d):
    """A ResNet's convolution as one matrix product, which spares the CPU kernel's reordering of the weights."""

    def forward(self, input: Tensor) -> Tensor:
        images, channels, height, width = input.shape
        size, stride = self.kernel_size[0], self.stride[0]
        is_small = size == 1 or height * width <= MAX_POSITIONS * stride**2
        if not (is_small and input.is_cpu and torch.is_grad_enabled()):
            return super().forward(input)
        pixels = input.permute(0, 2, 3, 1)
        if size == 1:
            patches = pixels[:, ::stride, ::stride].contiguous()
        else:
            rows = _patch_rows(images, height, width, size, stride)
            padded = pad(pixels.reshape(-1, channels), (0, 0, 0, 1))
            patches = padded.index_select(0, rows.flatten()).view(*rows.shape[:3], -1)
        return linear(patches, self.weight.permute(0, 2, 3, 1).flatten(1)).permute(0, 3, 1, 2)


def _with_matmuls(model: nn.Module) -> nn.Module:
    for module in model.modules():
        if isinstance(module, nn.Conv2d):
            module.__class__ = MatmulConv2d
    return model


def resnet50(num_classes: int) -> nn.Module:
    """The ResNet-50 of nbs/models/resnet50.ipynb."""
    return _with_matmuls(chapter.resnet50(num_classes=num_classes))


def narrow_resnet(num_classes: int) -> nn.Module:
    """The project's narrow ResNet, of width 16."""
    return _with_matmuls(own_models.narrow_resnet(num_classes, width=16))
