"""Our DiLoCo and torchft's train one small network to the same weights.

torchft 0.2.0 needs opentelemetry-sdk 1.39, which wandb does not accept, so install both in a separate environment.
On Python 3.14, pip builds torchft from its source, which needs Rust."""

from importlib import import_module
from importlib.util import find_spec

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from rscd_nb import parallelize

STEPS, SYNC_EVERY, OUTER_LR, OUTER_MOMENTUM = 64, 16, 0.7, 0.9


def new_model() -> nn.Module:
    """The same initial weights on every rank."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 10))


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Each rank has its own batches."""
    generator = torch.Generator().manual_seed(dist.get_rank())
    for _ in range(STEPS):
        inputs = torch.randn(16, 32, generator=generator)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).backward()
        optimizer.step()


def ours() -> Tensor:
    """Final weights, without compression."""
    outer = {"outer_lr": OUTER_LR, "outer_momentum": OUTER_MOMENTUM}
    model = parallelize(new_model(), "diloco", sync_every=SYNC_EVERY, compression="fp32", **outer)
    train(model, torch.optim.AdamW(model.parameters(), 1e-2))
    with model.averaged():  # type: ignore[operator]
        return parameters_to_vector(model.parameters()).detach()


def theirs() -> Tensor:
    """Final weights. Each rank is one of torchft's replica groups."""
    torchft, local_sgd, coordination = map(import_module, ("torchft", "torchft.local_sgd", "torchft.coordination"))
    rank, size = dist.get_rank(), dist.get_world_size()
    lighthouse = coordination.LighthouseServer(bind="127.0.0.1:0", min_replicas=size) if rank == 0 else None
    dist.broadcast_object_list(address := [lighthouse and lighthouse.address()])
    store = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    group = {"rank": 0, "world_size": 1, "replica_id": str(rank), "store_addr": "localhost", "store_port": store.port}
    quorum = {"lighthouse_addr": address[0], "hostname": "localhost", "use_async_quorum": False, "init_sync": False}
    manager = torchft.Manager(torchft.ProcessGroupGloo(), None, None, min_replica_size=size, **group, **quorum)
    model = new_model()
    inner = torch.optim.AdamW(model.parameters(), 1e-2)
    outer = torch.optim.SGD(model.parameters(), OUTER_LR, OUTER_MOMENTUM, nesterov=True)
    with local_sgd.DiLoCo(manager, [model], inner, outer, SYNC_EVERY, pin_memory=False):
        train(model, inner)
    dist.barrier()
    manager.shutdown()
    return parameters_to_vector(model.parameters()).detach()


@pytest.mark.skipif(not find_spec("torchft"), reason="torchft is not installed")
@on_workers(2)
def test_diloco_ends_where_torchft_does() -> None:
    expected, found = theirs(), ours()
    trained = (expected - parameters_to_vector(new_model().parameters()).detach()).norm()
    assert (found - expected).norm() / trained < 1e-5
