"""On the mock GPU: validation, top-k messages and cached images never block the host, and fp16 needs no All-Reduce."""

from functools import partial
from itertools import pairwise

import numpy as np
import pretend_gpu
import pretend_nccl
import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from torch import nn

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import Config, DataConfig, TrainConfig
from rscd_nb.data import memory
from rscd_nb.data.loader import eval_loader, train_loader
from rscd_nb.data.pipeline import read_dataset
from rscd_nb.data.synthetic import write_synthetic
from rscd_nb.distributed.comm.devices import set_device
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.distributed.compression import TopK, lay_out
from rscd_nb.training.outliers import traits_of
from rscd_nb.training.train import evaluate

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_unavailable("pretend")), reason="no mock GPU")]
SIZES = dict(crop=16, val_crop=16, val_resize=16, batch_size=6)


@pytest.fixture(scope="module")
def roads(tmp_path_factory):
    return write_synthetic(tmp_path_factory.mktemp("data") / "roads", train=54, val=27)


def waits():
    return pretend_gpu.waits.total()


def validation(root, loader, device):
    """The scores, and the host synchronizations so far at each batch."""
    cfg = Config(data=DataConfig(root=root, loader=loader), train=TrainConfig(**SIZES))
    model, seen = nn.Sequential(nn.Flatten(), nn.Linear(768, 27)).to(device), []
    model.register_forward_pre_hook(lambda *_: seen.append(waits()))
    with traits_of(model, 27) as traits:
        scores = evaluate(model, eval_loader(cfg, read_dataset(root).val, np.arange(27), 6, device), 27)
    assert len(traits) == len(seen) == 5
    return scores, seen


def test_validation(roads):
    cases = {name: partial(validation, roads, name) for name in ("torchvision", "auto")}
    cpu, gpu = (Results(kind, cases, 1) for kind in ("cpu", "pretend"))
    for name in cases:
        ((scores, seen),) = gpu[name]
        assert scores["confusion"] == cpu[name][0][0]["confusion"] and np.sum(scores["confusion"]) == 27
        assert len(set(seen)) == 1, name


def top_k(device):
    pieces, size = lay_out([torch.empty(100, 100), torch.empty(5), torch.empty(4096)])
    wire, x, total = TopK(pieces, TrainConfig()), torch.randn(size).to(device), torch.zeros(size, device=device)
    before = waits()
    wire.add(total, wire.encode(x, [], 0), 1.0)
    return total, waits() - before


def test_top_k():
    ((expected, _),), ((found, count),) = (Results(kind, {"": top_k}, 1)[""] for kind in ("cpu", "pretend"))
    assert torch.equal(found, expected) and found.count_nonzero() == 2 * (79 + 1 + 32) and count == 0


def cached_epoch(root, free, device):
    cfg = Config(data=DataConfig(root=root, loader="torchvision"), train=TrainConfig(padding=2, **SIZES))
    memory.free_gpu_memory = lambda _: free
    loader = memory.MemoryLoader(train_loader(cfg, read_dataset(root).train, {0: np.arange(40)}, 1, device), 2)
    loader.fill()
    before = waits()
    return list(loader.epoch(1)), waits() - before, loader._memory.device.type


def test_cached_images(roads):
    cases = {"pretend": partial(cached_epoch, roads, 10**9), "cpu": partial(cached_epoch, roads, 10**5)}
    ((expected, _, _),), gpu = Results("cpu", cases, 1)["cpu"], Results("pretend", cases, 1)
    for home in cases:
        ((batches, count, kept_on),) = gpu[home]
        torch.testing.assert_close(batches, expected, rtol=0, atol=0, check_stride=True)
        assert (count, kept_on) == (0, home)


def fp16_steps(settings, device):
    """The final loss scale, and the collectives over all workers in each step. The last worker overflows once."""
    set_device(device)
    rank, cfg = dist.get_rank(), TrainConfig(precision="fp16", lr=1e-3, **SIZES, **settings)
    parallel = make_workers(nn.Sequential(nn.Flatten(), nn.Linear(768, 4)), cfg, 10, World(rank, 4, rank, 4, device))
    marks, everyone = [], dist.group.WORLD.group_name
    for step in range(6):
        marks.append(sum(group == everyone and op not in ("send", "recv") for _, group, op in pretend_nccl.launches))
        images = torch.randn(8, 3, 16, 16) * (1e5 if (step, rank) == (2, 3) else 0.1)
        parallel.train_batch(images.to(device), (torch.arange(8) % 4).to(device))
    assert all(p.isfinite().all() for p in parallel.parameters)
    parallel.close()
    return parallel.gradient_scale.scale, [later - earlier for earlier, later in pairwise(marks)]


def test_replica_decides_about_its_own_overflow():
    gossip = dict(strategy="gossip", wire="int2")
    settings = {
        "gossip": gossip,
        "stream": dict(gossip, sync_every=3, overlap=1),
        "sketched": dict(gossip, second_moment="sketched"),
        "machines": dict(gossip, between="machines", workers_per_node=2),
        "rule": dict(strategy="qgm"),
    }
    results = Results("pretend", {name: partial(fp16_steps, one) for name, one in settings.items()}, 4)
    for name, overflows in {"gossip": 1, "stream": 1, "sketched": 1, "machines": 2, "rule": 4}.items():
        scales, collectives = zip(*results[name])
        assert scales == (2.0**16,) * (4 - overflows) + (2.0**15,) * overflows, name
        assert collectives == ([int(name == "rule")] * 5,) * 4, name
