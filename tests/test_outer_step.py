"""The default outer step of DiLoCo and of streams, in a script."""

import io
from typing import Any

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from torch import nn
from torch.nn.functional import cross_entropy

from rscd_nb import parallelize
from rscd_nb.algorithms import reference
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import gather
from rscd_nb.models.resnet50 import make_optimizer, make_scheduler, no_decay

TEACHER = torch.randn(16, 4, generator=torch.Generator().manual_seed(1))
DILOCO, STREAM = dict(method="diloco", sync_every=10), dict(sync_every=10, overlap=2, compression="int4")


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))


def batch(step: int, rank: int, size: int = 8) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(size, 16, generator=torch.Generator().manual_seed(10 * step + rank))
    return x, (x @ TEACHER).argmax(1)


class Training:
    def __init__(self, **options: Any) -> None:
        self.net = network()
        self.model = parallelize(self.net, **options)
        groups = [{"params": self.net[0].parameters()}, {"params": self.net[2].parameters(), "lr": torch.tensor(0.1)}]
        self.optimizer, self.steps = torch.optim.SGD(groups, 0.1), 0

    def run(self, steps: int, rates: tuple[float, ...] = ()) -> Training:
        for group, rate in zip(self.optimizer.param_groups, rates):
            group["lr"] = group["lr"] * 0 + rate
        for _ in range(steps):
            self.steps += 1
            x, y = batch(self.steps, dist.get_rank())
            self.optimizer.zero_grad()
            cross_entropy(self.model(x), y).backward()
            self.optimizer.step()
        return self

    def weights(self) -> torch.Tensor:
        self.model.finish_pending()
        return nn.utils.parameters_to_vector(self.net.parameters()).detach()

    def mean(self) -> tuple[torch.Tensor, float]:
        """The weights of the averaged model, and its top-1 accuracy."""
        x, y = batch(-1, 0, 2000)
        with self.model.averaged():
            return self.weights(), 100 * (self.net(x).argmax(1) == y).float().mean().item()

    def resumed(self, **options: Any) -> Training:
        states = self.net.state_dict(), self.optimizer.state_dict(), self.model.gossip_state_dict()
        torch.save(states, file := io.BytesIO())
        weights, moments, gossip = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        (new := Training(**options)).net.load_state_dict(weights)
        new.optimizer.load_state_dict(moments)
        new.model.load_gossip_state_dict(gossip)
        new.steps = self.steps
        return new


@pytest.mark.slow
@on_workers(4)
def test_model_stays_after_the_rate_drops_to_zero():
    for options in (DILOCO, STREAM):
        drifts = []
        for outer in ({"outer_lr": 0.6, "outer_momentum": 0.8}, {}):
            _, before = (training := Training(**options, **outer).run(300)).mean()
            stopped, _ = training.run(30, rates=(0, 0)).mean()
            end, after = training.run(100).mean()
            drifts.append((end - stopped).norm())
        assert after > before - 1 and drifts[1] < drifts[0] / 4, (options, before, after, drifts)


@pytest.mark.slow
@on_workers(3)
def test_replicas_with_different_rates_share_a_reference_and_resume_exactly():
    for options in (DILOCO, STREAM | {"topology": "complete"}):
        training = Training(**options).run(100).run(5, rates=(0.01 + 0.01 * dist.get_rank(), 0.05))
        assert torch.equal(training.resumed(**options).run(25).weights(), training.run(25).weights())
        (bucket,) = training.model.engine.buckets
        anchor = bucket.wire_state[0, 1, 2][0] if bucket.stream else bucket.memory["shared"]
        assert all(torch.equal(anchor, other) for other in gather(anchor))


@on_workers(3)
def test_default_diloco_is_the_reference():
    schedule = {"lr": 0.01, "min_lr": 1e-5, "epochs": 7, "warmup_epochs": 1, "scale_lr": "none"}
    cfg = TrainConfig(strategy="diloco", sync_every=7, label_smoothing=0, **schedule)
    cfg = cfg.model_copy(update={"outer_lr": None, "outer_momentum": None})
    expected = [network() for _ in range(3)]
    reference.diloco(expected, cfg, 10, batch, 70, dict.fromkeys(dict(expected[0].named_parameters()), 0))
    training = Training(method="diloco", sync_every=7, compression="fp32")
    training.optimizer = make_optimizer(list(training.net.named_parameters()), cfg, no_decay(training.net), 3)
    scheduler, training.steps = make_scheduler(training.optimizer, cfg, 10), -1
    for _ in range(70):
        training.run(1)
        scheduler.step()
    torch.testing.assert_close(training.weights(), nn.utils.parameters_to_vector(expected[0].parameters()))


@pytest.mark.slow
@on_workers(2)
def test_one_replica_takes_the_outer_step():
    alone = [dist.new_group([rank]) for rank in range(2)][dist.get_rank()]
    for replica in ({"process_group": alone}, {"between": "machines"}):
        plain = Training(method="local-sgd", **replica).run(40)
        assert torch.equal(plain.weights(), Training(**replica).run(40).weights())
        training = Training(**DILOCO, **replica).run(40)
        assert (training.weights() - plain.weights()).norm() > 1e-3 and training.model.bytes_sent == 0
        training.net.load_state_dict(network().state_dict())  # is no change for the outer step to amplify
        start = nn.utils.parameters_to_vector(network().parameters())
        torch.testing.assert_close(training.run(30, rates=(0, 0)).weights(), start)
    weights = training.run(20, rates=(0.1, 0.1)).weights()
    assert all(torch.equal(weights, other) for other in gather(weights))
