"""In 16 bits, our layers and optimizers are about as close to float64 as torch's."""

from copy import deepcopy
from functools import partial
from pathlib import Path
from runpy import run_path

import pytest
import torch
from torch import nn

from rscd_nb.algorithms.sync_batchnorm import Correction, Pool, sync_batch_norm
from rscd_nb.models.optim import GlobalAdam, SharedAdam, SketchedAdam

half = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
ADAM = dict(lr=1e-3, betas=(0.9, 0.99), eps=1e-4, weight_decay=0.01)
OPTIMIZERS = {
    "shared": partial(SharedAdam, **ADAM),
    "mixed": partial(SharedAdam, mixed=True, **ADAM),
    "global": partial(GlobalAdam, workers=4, **ADAM),
    "sketched": lambda params: SketchedAdam(params, names=dict(zip(params, "ab")), **ADAM),
}


def assert_as_accurate(results, ours, torchs, dtype):
    errors = [
        [float((a - b).norm() / b.norm()) for a, b in zip(results(one, dtype), results(one, torch.float64))]
        for one in (ours, torchs)
    ]
    print(errors)
    assert all(mine < 3 * theirs + 1e-4 for mine, theirs in zip(*errors)), errors


@half
@pytest.mark.parametrize("shares", [[1.0], [0.25] * 4])
def test_sync_batch_norm(dtype, shares):
    """A machine's batch at ResNet-50's first stage. A bias of dx shows in the preceding convolution's gradient."""
    torch.manual_seed(0)
    inputs = torch.randn(256, 8, 44, 44).relu().to(memory_format=torch.channels_last)
    x = nn.Conv2d(8, 8, 1)(inputs).detach().to(dtype)
    delta = torch.randn_like(x) * (x > x.mean((0, 2, 3), keepdim=True))

    def results(forward, dtype):
        layer, own = nn.BatchNorm2d(8).to(torch.promote_types(dtype, torch.float32)), x.to(dtype, copy=True)
        y = forward(layer, own.requires_grad_())
        dx, *others = torch.autograd.grad(y, [own, *layer.parameters()], delta.to(dtype))
        return y.detach(), dx, torch.einsum("bohw,bihw->oi", dx.double(), inputs.double()), *others, layer.running_var

    ours = partial(sync_batch_norm, pool=Pool(shares), correction=Correction.neutral(8, x.device))
    assert_as_accurate(results, ours, nn.BatchNorm2d.forward, dtype)


@half
def test_convolution_of_the_study(dtype):
    kind = run_path(str(Path(__file__).parents[2] / "config/study/small_images.py"))["MatmulConv2d"]
    torch.manual_seed(0)
    conv, (x, delta) = kind(256, 256, 3, padding=1, bias=False), torch.randn(2, 16, 256, 2, 2)

    def results(forward, dtype):
        layer, own = deepcopy(conv).to(dtype), x.to(dtype).requires_grad_()
        y = forward(layer, own)
        return y.detach(), *torch.autograd.grad(y, [own, layer.weight], delta.to(dtype))

    assert_as_accurate(results, kind.forward, nn.Conv2d.forward, dtype)


@half
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer(dtype, name):
    def results(make, dtype):
        torch.manual_seed(0)
        params = [*nn.Conv2d(256, 256, 3).bfloat16().to(dtype, memory_format=torch.channels_last).parameters()]
        optimizer, before = make(params), [p.detach().double().clone() for p in params]
        for _ in range(20):
            for p in params:
                p.grad = torch.empty_like(p).copy_(torch.randn(p.shape) + 0.2)
            optimizer.step()
        return [p.detach() - first for p, first in zip(params, before)]

    assert_as_accurate(results, OPTIMIZERS[name], partial(torch.optim.AdamW, **ADAM), dtype)
