"""`train.sync_bn` and `train.weight_by_shard`, with two machines of two workers."""

import io
import re
from copy import deepcopy
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import pretend_gpu
import pretend_nccl
import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from device_loops import disagreements
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.devices import set_device
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.training.label_skew import weight_workers

STEPS, CHANNELS, SHARDS, EQUAL, UNEQUAL = 4, 4 + 6, [1, 2, 4, 1], [4, 4, 4, 4], [2, 6, 4, 8]
PLAIN_SGD = dict(optimizer="sgd", momentum=0, weight_decay=0, lr=0.1, min_lr=0.1, warmup_epochs=0)
GOSSIP = dict(strategy="gossip", between="machines", order="atc")
WEIGHTED = dict(weight_by_shard=True)
SIMULATED = {
    "machine": dict(sync_bn="machine"),
    "all": dict(sync_bn="all"),
    "all weighted": dict(sync_bn="all", **WEIGHTED),
    "weighted": WEIGHTED,
    "gossip weighted": dict(sync_bn="machine", **GOSSIP, **WEIGHTED),
    "corrected": dict(sync_bn="corrected", accumulate=2, **WEIGHTED),
    "corrected gossip": dict(sync_bn="corrected", accumulate=2, **GOSSIP, **WEIGHTED),
    "local weighted": dict(sync_every=2, sync_epochs=1, **WEIGHTED),
    "pairs weighted": dict(strategy="gossip", order="atc", rounds_per_step=2, **WEIGHTED),
    "diloco weighted": dict(strategy="diloco", between="machines", sync_every=2, **WEIGHTED),
    "corrected hierarchical": dict(sync_bn="corrected", between="machines"),
    "corrected stream": dict(sync_bn="corrected", **GOSSIP, **WEIGHTED, sync_every=2, overlap=1),
    "corrected diloco": dict(sync_bn="corrected", strategy="diloco", between="machines", sync_every=2),
}
REAL = SIMULATED | {
    "machine unequal": dict(sync_bn="machine", between="machines"),
    "all unequal": dict(sync_bn="all", between="machines"),
    "decent-dp": dict(sync_bn="corrected", strategy="decent-dp", topology="complete"),
    "workers": dict(sync_bn="corrected", strategy="gossip", topology="complete"),
    "bf16": SIMULATED["corrected gossip"] | dict(precision="bf16"),
    "fp16": SIMULATED["corrected gossip"] | dict(precision="fp16"),
}


def network():
    torch.manual_seed(0)
    features = nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Linear(144, 6)
    model = nn.Sequential(*features, nn.BatchNorm1d(6, affine=False, momentum=None), nn.Tanh(), nn.Linear(6, 4))
    return model.to(memory_format=torch.channels_last)


def batch(step, ranks, sizes=EQUAL):
    """Each worker has one class, and its own brightness."""
    draws = [torch.Generator().manual_seed(10 * step + rank) for rank in ranks]
    images = [torch.randn(sizes[k], 3, 8, 8, generator=draw) + 0.3 * k for k, draw in zip(ranks, draws)]
    return torch.cat(images), torch.cat([torch.full([sizes[k]], k) for k in ranks])


def weights_of(model):
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()])


def train(name, stop, device):
    rank, size, sizes = dist.get_rank(), dist.get_world_size(), UNEQUAL if "unequal" in name else EQUAL
    cfg = TrainConfig(**PLAIN_SGD, **REAL[name], crop=8, workers_per_node=2, simulate=4 * (size == 1))
    ranks, waits = range(4) if size == 1 else [rank], 0
    set_device(device)

    def build():
        parallel = make_workers(network(), cfg, 2, World(rank, size, rank % 2, 2, device))
        parallel.set_images_per_worker(sizes)
        parallel.use_criteria(weight_workers(parallel, [cross_entropy] * len(ranks), SHARDS, sizes))
        return parallel

    def close():
        for part in filter(None, (parallel.sync_bn, parallel)):
            part.close()

    parallel = build()
    pretend_nccl.launches.clear()
    for step in range(STEPS):
        if step == stop:
            torch.save(parallel.state_dict(), file := io.BytesIO())
            close()
            (parallel := build()).load_state_dict(torch.load(io.BytesIO(file.getvalue()), "cpu", weights_only=True))
        if name == "fp16":
            parallel.gradient_scale.scale = 2.0 ** (40 if step == 1 else 6 + step)  # one overflow
        inputs, before = [t.to(device) for t in batch(step, ranks, sizes)], sum(pretend_gpu.waits.values())
        parallel.train_batch(*inputs)
        waits += sum(pretend_gpu.waits.values()) - before
    result = dict(waits=waits, launches=list(pretend_nccl.launches), own=deepcopy(parallel.model.state_dict()))
    averaged = parallel.averaged(batch(step, [k], sizes)[0].to(device) for k in ranks for step in range(2))
    result |= dict(weights=weights_of(averaged), state=averaged.state_dict())
    result["sync_bn"] = parallel.state_dict().get("sync_bn", {})
    close()
    assert not any("forward" in vars(layer) for model in (averaged, parallel.model) for layer in model.modules())
    return result


@cache
def results(workers=4, stop=None):
    return Results("cpu", {name: partial(train, name, stop) for name in (REAL if workers > 1 else SIMULATED)}, workers)


@pytest.mark.parametrize("name", [name for name in REAL if name.startswith(("machine", "all", "gossip"))])
def test_equals_batch_norm_on_the_concatenated_batch(name):
    """A weight is a repetition of the batch. With SGD, two machines that mix after the update equal All-Reduce."""
    sizes, repeats = UNEQUAL if "unequal" in name else EQUAL, SHARDS if "weighted" in name else [1] * 4
    groups = [[k for k in g for _ in range(repeats[k])] for g in ([range(4)] if "all" in name else [(0, 1), (2, 3)])]
    optimizer = torch.optim.SGD((model := network()).parameters(), lr=0.1)
    for step in range(STEPS):
        images, labels = zip(*(batch(step, group, sizes) for group in groups))
        optimizer.zero_grad()
        cross_entropy(torch.cat([model(x) for x in images]), torch.cat(labels)).backward()
        optimizer.step()
    assert_close(results()[name][0]["weights"], weights_of(model))
    if name in ("all", "all unequal"):  # also the running statistics
        assert_close(results()[name][3]["own"], model.state_dict())


@pytest.mark.parametrize("name", SIMULATED)
def test_real_and_simulated_workers_agree(name):
    real, simulated = results()[name][0], results(1)[name][0]
    assert_close(real["state"], simulated["state"], atol=1e-4, rtol=1e-4)
    assert real["sync_bn"].get("bytes_sent") == simulated["sync_bn"].get("bytes_sent")


@pytest.mark.parametrize(
    "pair", [("corrected", "corrected gossip"), ("decent-dp", "workers"), ("weighted", "pairs weighted")]
)
def test_equivalent_strategies_agree(pair):
    assert_close(*(results()[name][0]["state"] for name in pair), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("workers", [4, 1])
def test_resumes_exactly(workers):
    for name in REAL if workers > 1 else SIMULATED:
        whole, resumed = (results() if workers > 1 else results(1))[name][0], results(workers, 2)[name][0]
        assert_close(*([one["state"], one["sync_bn"]] for one in (whole, resumed)), atol=0, rtol=0, msg=name)


def test_bytes():
    per_channel = {"gossip weighted": 0, "corrected gossip": 16, "machine": 24, "all": 36}  # float64 forward
    for name, size in per_channel.items():
        assert results()[name][0]["sync_bn"]["bytes_sent"] == STEPS * CHANNELS * size, name


def test_mixed_precision():
    exact, half = results()["corrected gossip"][0], results()["fp16"][0]
    assert_close(results()["bf16"][0]["weights"], exact["weights"], atol=0.03, rtol=0)
    sizes = [one["sync_bn"]["corrections"][0].norm(dim=1) for one in (half, exact)]
    assert_close(*sizes, rtol=0.5, atol=0)  # neither the overflow nor the loss scale is in the correction


@pytest.mark.parametrize("kind", ["pretend", "cuda"])
def test_on_gpus(kind):
    if why := why_unavailable(kind, 4):
        pytest.skip(why)
    names = "all", "corrected gossip", "corrected hierarchical", "workers"
    found = Results(kind, {name: partial(train, name, None) for name in names}, 4)
    for name in names:
        assert_close(found[name][0]["state"], results()[name][0]["state"], atol=1e-3, rtol=1e-3)
        assert [one["waits"] for one in found[name]] == [0] * 4, name
        assert not disagreements([one["launches"] for one in found[name]]), name


class PooledOnMockGpu:
    """Stands in for the function behind torch's SyncBatchNorm, whose kernels exist only for CUDA."""

    @staticmethod
    def apply(x, weight, bias, running_mean, running_var, eps, momentum, group, size):
        from torch.distributed.nn import all_reduce

        rows = x.movedim(1, -1)
        mean, square = all_reduce(torch.stack([rows, rows**2]).flatten(1, -2).mean(1), group=group) / size
        y = (rows - mean) * (square - mean**2 + eps).rsqrt()
        return (y if weight is None else y * weight + bias).movedim(-1, 1)


def script_of_the_manual(device):
    manual = (Path(__file__).parents[2] / "docs/in_your_own_script.md").read_text()
    set_device(device)
    exec(re.findall(r"(?s)## SyncBatchNorm.*?```python\n(.*?)```", manual)[0], names := {"model": network().to(device)})
    model, module = names["model"], torch.nn.modules.batchnorm
    optimizer, outputs = torch.optim.SGD(model.parameters(), lr=0.1), []
    pretend_nccl.launches.clear()
    with patch.object(module, "sync_batch_norm", module.sync_batch_norm if device.type == "cuda" else PooledOnMockGpu):
        for step in range(STEPS):
            images, labels = (t.to(device) for t in batch(step, [dist.get_rank()]))
            optimizer.zero_grad()
            cross_entropy(logits := model(images), labels).backward()
            optimizer.step()
            outputs.append(logits.detach().cpu())
        with model.averaged():
            return outputs[0], weights_of(model), list(pretend_nccl.launches)


@pytest.mark.parametrize("kind", ["pretend", "cuda"])
def test_script_with_a_group_for_each_machine(kind):
    if why := why_unavailable(kind, 4):
        pytest.skip(why)
    logits, weights, launches = zip(*Results(kind, {"script": script_of_the_manual}, 4, each=2)["script"])
    expected = torch.cat([network()(batch(0, machine)[0]) for machine in ((0, 1), (2, 3))])
    assert_close(torch.cat(logits), expected, atol=1e-4, rtol=0)
    assert torch.equal(weights[0], weights[3]) and not disagreements(launches)
