"""Small models of many kinds. Each classifies noisy copies of eight images or token sequences."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import timm
import torch
import torchvision
import transformers
from timm.layers import BlurPool2d, EvoNorm2dB0
from torch import Tensor, nn
from torch.ao import quantization
from torch.nn.functional import mse_loss, normalize, one_hot
from torch.nn.utils import parametrizations, prune

CLASSES, TOKENS = 8, 32


def images(count: int) -> tuple[Tensor, Tensor]:
    means = torch.randn(CLASSES, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    labels = torch.randint(CLASSES, (count,))
    return means[labels] + torch.randn(count, 3, 4, 4), labels


def tokens(count: int) -> tuple[Tensor, Tensor]:
    texts = torch.randint(TOKENS, (CLASSES, 6), generator=torch.Generator().manual_seed(0))
    labels = torch.randint(CLASSES, (count,))
    return texts[labels].where(torch.rand(count, 6) > 0.1, torch.randint(TOKENS, (count, 6))), labels


class Kind(NamedTuple):
    """A model's forward pass returns logits, or logits and a penalty."""

    make: Callable[[], nn.Module]
    examples: Callable[[int], tuple[Tensor, Tensor]] = images
    optimizer: Callable[..., torch.optim.Optimizer] = partial(torch.optim.AdamW, lr=0.01, fused=True)
    falls_back: bool = False  # to All-Reduce


def mlp(*middle: nn.Module, wrap: Callable[[nn.Linear], nn.Module] = lambda layer: layer) -> nn.Module:
    return nn.Sequential(nn.Flatten(), wrap(nn.Linear(48, 16)), *middle, nn.Linear(16, CLASSES))


def cnn(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 8, 3, padding=1), *middle, nn.ReLU(), nn.Flatten(), nn.Linear(128, CLASSES))


# State in buffers


class Codebook(nn.Module):
    """Each code is the moving average of its nearest vectors. A rarely chosen one jumps to a random vector."""

    def __init__(self, size: int = 24, width: int = 16) -> None:
        super().__init__()
        self.codes, self.counts = nn.Buffer(torch.randn(size, width)), nn.Buffer(torch.ones(size))

    def forward(self, x: Tensor) -> Tensor:
        x = 4 * normalize(x)
        nearest = torch.cdist(vectors := x.detach(), self.codes).argmin(1)
        codes = self.codes[nearest]
        if self.training:
            chosen = one_hot(nearest, len(self.codes)).float()
            self.counts.data.lerp_(chosen.sum(0), 0.2)
            self.codes.data += 0.2 * (chosen.T @ (vectors - codes)) / chosen.sum(0).clamp(min=1)[:, None]
            unused = self.counts < 0.2
            self.codes.data[unused] = vectors[torch.randint(len(x), (int(unused.sum()),))]
            self.counts.data[unused] = 1
        return x + (codes - x).detach()


class Queue(nn.Module):
    """Classifies by the neighbours in a queue that a momentum encoder fills, with labels that a head predicts."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.head = nn.Linear(48, 16), nn.Linear(16, CLASSES)
        self.teacher = deepcopy(self.encoder).requires_grad_(False)
        self.keys, self.labels = nn.Buffer(torch.zeros(64, 16)), nn.Buffer(torch.zeros(64, dtype=torch.long))
        self.position = nn.Buffer(torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        features = self.encoder(x := x.flatten(1))
        if not self.training:
            weights = (10 * normalize(features) @ self.keys.T).softmax(1)
            return (weights @ one_hot(self.labels, CLASSES).float() + 1e-3).log()
        logits = self.head(features)
        with torch.no_grad():
            for slow, fast in zip(self.teacher.parameters(), self.encoder.parameters()):
                slow.lerp_(fast, 0.3)
            at = (self.position + torch.arange(len(x))) % len(self.keys)
            self.keys[at], self.labels[at] = normalize(self.teacher(x)), logits.argmax(1)
            self.position = self.position + len(x)
        return logits


class RunningScale(nn.Module):
    """Standardizes by all inputs so far. It replaces its buffers by new tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.sums, self.count = nn.Buffer(torch.ones(2, 16, dtype=torch.float64)), nn.Buffer(torch.tensor(2))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.sums, self.count = self.sums + torch.stack([x, x * x]).detach().sum(1), self.count + len(x)
        mean, square = (self.sums / self.count).float()
        return (x - mean) / (square - mean * mean).sqrt()


class RotationFromData(nn.Module):
    """Initializes a rotation from the first batch, which differs between ranks."""

    def __init__(self) -> None:
        super().__init__()
        self.rotation, self.is_ready = nn.Buffer(torch.eye(16)), nn.Buffer(torch.tensor(False))

    def forward(self, x: Tensor) -> Tensor:
        if not self.is_ready:
            self.rotation.copy_(torch.linalg.svd(x.detach()).Vh)
            self.is_ready.fill_(True)
        return x @ self.rotation


class Constants(nn.Module):
    """Buffers that are complex, unsaved or absent."""

    def __init__(self) -> None:
        super().__init__()
        self.phases = nn.Buffer(torch.polar(torch.ones(8), torch.arange(8.0)), persistent=False)
        self.register_buffer("absent", None)

    def forward(self, x: Tensor) -> Tensor:
        return torch.view_as_real(torch.view_as_complex(x.view(-1, 8, 2)) * self.phases).flatten(1)


def quantization_aware() -> nn.Module:
    model: Any = nn.Sequential(quantization.QuantStub(), cnn(nn.BatchNorm2d(8)), quantization.DeQuantStub())
    model.qconfig = quantization.get_default_qat_qconfig("x86")
    return quantization.prepare_qat(quantization.fuse_modules_qat(model, [["1.0", "1.1", "1.2"]]))


# Unusual weights


def pruned(layer: nn.Linear) -> nn.Module:
    return prune.l1_unstructured(layer, "weight", 0.5)


class Tied(nn.Module):
    """An autoencoder whose decoder shares the encoder's parameter, and two layers that share only memory."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.head = nn.Linear(48, 16), nn.Linear(16, CLASSES)
        self.first, self.second, self.decoder = nn.Linear(16, 16), nn.Linear(16, 16), nn.Linear(48, 16)
        self.decoder.weight, self.decoder.bias = self.encoder.weight, self.encoder.bias
        self.second.weight.data = self.first.weight.data

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        code = self.second(self.first(self.encoder(x := x.flatten(1))).tanh())
        return self.head(code), 0.1 * mse_loss(code @ self.decoder.weight, x)


class Recurrent(nn.Module):
    def __init__(self, layer: Any) -> None:
        super().__init__()
        self.table, self.head = nn.Embedding(TOKENS, 16), nn.Linear(32, CLASSES)
        self.layer = layer(16, 16, batch_first=True, bidirectional=True)

    def forward(self, x: Tensor) -> Tensor:
        self.layer.flatten_parameters()
        return self.head(self.layer(self.table(x))[0].mean(1))


def embedded(**options: Any) -> nn.Module:
    return nn.Sequential(nn.Embedding(TOKENS, 16, **options), nn.Flatten(), nn.Linear(96, CLASSES))


class InBFloat16(nn.Sequential):
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input.bfloat16()).float()


# Models of libraries


class Logits(nn.Module):
    """The first logits that a language model gives for the last token."""

    def __init__(self, kind: str, **options: Any) -> None:
        super().__init__()
        sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": TOKENS}
        config = transformers.AutoConfig.for_model(kind, bos_token_id=0, eos_token_id=0, **sizes, **options)
        head: Any = transformers.AutoModelForMaskedLM if kind == "bert" else transformers.AutoModelForCausalLM
        self.model = head.from_config(config)

    def forward(self, x: Tensor) -> Tensor:
        return self.model(x).logits[:, -1, :CLASSES]


def inverted_residual() -> nn.Module:
    block = torchvision.models.mobilenetv2.InvertedResidual(8, 8, stride=1, expand_ratio=2)
    return cnn(block, torchvision.ops.FrozenBatchNorm2d(8)).to(memory_format=torch.channels_last)


def levit_attention() -> nn.Module:
    """It caches a table that it derives from its weights in evaluation mode."""
    attention = timm.models.levit.Attention(8, key_dim=4, num_heads=2, attn_ratio=1, resolution=4, use_conv=True)
    return cnn(Residual(attention))


class Residual(nn.Sequential):
    def forward(self, input: Tensor) -> Tensor:
        return input + super().forward(input)


_LLAMA = {"intermediate_size": 16, "num_key_value_heads": 1}
KINDS = {
    "weight norm": Kind(lambda: mlp(nn.ReLU(), wrap=parametrizations.weight_norm)),
    "spectral norm": Kind(lambda: mlp(nn.ReLU(), wrap=parametrizations.spectral_norm)),
    "orthogonal": Kind(lambda: mlp(parametrizations.orthogonal(nn.Linear(16, 16), orthogonal_map="cayley"))),
    "pruned": Kind(lambda: mlp(nn.ReLU(), wrap=pruned)),
    "tied weights": Kind(Tied),
    "bfloat16": Kind(lambda: InBFloat16(mlp(nn.BatchNorm1d(16, momentum=0.5))).bfloat16()),
    "quantization observers": Kind(quantization_aware),
    "LSTM": Kind(lambda: Recurrent(nn.LSTM), tokens),
    "sparse embedding": Kind(lambda: embedded(sparse=True), tokens, partial(torch.optim.SGD, lr=0.1)),
    "sparse Adam": Kind(
        lambda: nn.EmbeddingBag(TOKENS, CLASSES, sparse=True), tokens, partial(torch.optim.SparseAdam, lr=0.2), True
    ),
    "renormalized embedding": Kind(lambda: embedded(max_norm=2.0), tokens),
    "codebook": Kind(lambda: mlp(Codebook())),
    "queue": Kind(Queue),
    "running scale": Kind(lambda: mlp(RunningScale())),
    "initialized from data": Kind(lambda: mlp(RotationFromData())),
    "constants": Kind(lambda: mlp(Constants())),
    "instance norm": Kind(
        lambda: cnn(nn.InstanceNorm2d(8, track_running_stats=True), nn.BatchNorm2d(8, momentum=None))
    ),
    "torchvision MobileNet block": Kind(inverted_residual),
    "timm EvoNorm and blur pooling": Kind(lambda: cnn(EvoNorm2dB0(8), BlurPool2d(8, stride=1))),
    "timm LeViT attention": Kind(levit_attention),
    "transformers BERT": Kind(lambda: Logits("bert", intermediate_size=16, max_position_embeddings=8), tokens),
    "transformers Mixtral": Kind(lambda: Logits("mixtral", num_local_experts=2, **_LLAMA), tokens),
}
