"""The default stream between more than two replicas: intervals by size, and the smoothed outer step."""

import io
from functools import partial
from typing import Any
from unittest.mock import patch

import pretend_gpu
import pytest
import torch
import torch.distributed as dist
from device_fixture import Results, why_unavailable
from gloo_workers import on_workers
from test_sparse_stream import steps_of
from torch import nn
from torch.nn.functional import cross_entropy

from rscd_nb import GossipDataParallel
from rscd_nb.config import Config, TrainConfig
from rscd_nb.distributed.comm.link import Link
from rscd_nb.distributed.comm.process_group import gather
from rscd_nb.distributed.streaming.stream_step import StreamStep, apply_nesterov

TEACHER = torch.randn(16, 4, generator=torch.Generator().manual_seed(1))
STREAM = dict(sync_every=9, overlap=2)


def batch(seed: int, size: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(size, 16, generator=(draws := torch.Generator().manual_seed(seed)))
    return x, (x @ TEACHER + torch.randn(size, 4, generator=draws)).argmax(1)


class OwnStep(StreamStep):
    def apply(self, bucket, mean):
        apply_nesterov(bucket, mean)


class Training:
    def __init__(self, device: torch.device | str = "cpu", **options: Any) -> None:
        torch.manual_seed(0)
        layers = nn.Linear(16, 128), nn.Tanh(), nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 4)
        self.net = nn.Sequential(*layers).to(device)
        self.model, self.device, self.steps = GossipDataParallel(self.net, **options), device, 0
        self.optimizer = torch.optim.Adam(self.net.parameters(), 3e-3, foreach=True)

    def run(self, steps: int, size: int = 8) -> Training:
        for _ in range(steps):
            self.steps += 1
            x, y = (t.to(self.device, non_blocking=True) for t in batch(10 * self.steps + dist.get_rank(), size))
            self.optimizer.zero_grad()
            cross_entropy(self.model(x), y).backward()
            self.optimizer.step()
        return self

    @property
    def bucket(self) -> Any:
        return self.model.engine.buckets[0]

    @property
    def is_by_size(self) -> bool:
        return all(fragment.selection for fragment in self.bucket.stream.in_flight)

    def weights(self) -> torch.Tensor:
        return nn.utils.parameters_to_vector(self.net.parameters()).detach().cpu()

    def top1(self) -> float:
        x, y = batch(-1, 2000)
        return 100 * (self.net.forward(x).argmax(1) == y).float().mean().item()

    def resumed(self, **options: Any) -> Training:
        states = self.net.state_dict(), self.optimizer.state_dict(), self.model.gossip_state_dict()
        torch.save(states, file := io.BytesIO())
        weights, moments, gossip = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        (new := Training(**options)).net.load_state_dict(weights)
        new.optimizer.load_state_dict(moments)
        new.model.load_gossip_state_dict(gossip)
        new.steps = self.steps
        return new


@on_workers(4)
def test_default_has_intervals_by_size_and_the_bytes_of_one_interval():
    default, fixed = Training(**STREAM).run(63), Training(**STREAM, outer_lr=0.7).run(63)
    assert default.is_by_size and not fixed.is_by_size
    assert default.model.bytes_sent == pytest.approx(fixed.model.bytes_sent, rel=0.02)
    assert Training(sync_every=1, overlap=1).run(3).is_by_size
    with patch.object(GossipDataParallel, "outer_step_class", OwnStep):
        assert not Training(**STREAM).run(5).is_by_size
    pair = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])][dist.get_rank() // 2]
    assert not Training(**STREAM, process_group=pair).run(3).is_by_size


@pytest.mark.slow
@on_workers(4)
def test_resumes_with_the_same_bits_with_fragments_in_flight():
    for options in (STREAM, dict(sync_every=1, overlap=1), dict(sync_every=4, overlap=3, topology="complete")):
        training = Training(**options).run(30)
        training.optimizer.param_groups[0]["lr"] /= 10
        assert len(training.run(2).bucket.stream.in_flight) == options["overlap"]
        assert torch.equal(training.resumed(**options).run(25).weights(), training.run(25).weights())


@pytest.mark.slow
@on_workers(4)
def test_pruned_weights_stay_zero():
    weight = (training := Training(**STREAM).run(40)).net[2].weight
    kept = torch.rand(weight.shape, generator=torch.Generator().manual_seed(0)) > 0.7
    weight.data.mul_(kept)
    weight.register_hook(lambda gradient: gradient * kept)
    training.optimizer.state.clear()
    assert not training.run(40).net[2].weight[~kept].any() and training.is_by_size


@pytest.mark.slow
@on_workers(4)
def test_auto_probes_and_mixes_no_fragment_early():
    training, probes, early = Training(sync_every="auto"), [], []
    engine = training.model.engine
    engine.workers.link = Link(bandwidth=len(training.weights()) / 3 / (8 * 0.05), latency=0.02)
    mix_oldest, start = engine.mix_oldest, engine.exchange.start

    def note_mix(bucket):
        early.append(bucket.stream.in_flight[0].due > bucket.steps)
        mix_oldest(bucket)

    def note_start(bucket, leaving):
        probes.extend(departure for departure in leaving if departure.is_probe)
        return start(bucket, leaving)

    with (
        steps_of(0.05),
        patch.object(engine, "mix_oldest", note_mix),
        patch.object(engine.exchange, "start", note_start),
    ):
        training.run(150)
    assert training.model.schedules[-1]["sync_every"] > 6 and training.is_by_size
    assert len(probes) >= 2 and early and not any(early)


@pytest.mark.slow
@on_workers(4)
def test_every_replica_is_accurate_at_a_long_interval():
    training = Training(sync_every=24, overlap=2).run(900)
    own = gather(training.top1())
    with training.model.averaged():
        assert training.top1() > 70 and min(own) > training.top1() - 6, (own, training.top1())


@pytest.mark.slow
@on_workers(4)
def test_guard_tells_a_loop_without_noise():
    alignments = []
    for size in (8, 1024):
        training = Training(**STREAM)
        training.optimizer.param_groups[0]["lr"] = 3e-3 if size == 8 else 1e-4
        alignments.append(training.run(250, size).bucket.memory["alignment"].item())
    assert alignments[0] < 0.3 and alignments[1] > 0.4, alignments


def on_device(options: dict[str, Any], device: torch.device) -> tuple[torch.Tensor, int]:
    """The weights after a training, and how often the host waited in its last steps."""
    training = Training(device, **options).run(36)
    pretend_gpu.waits.clear()
    waits = training.run(9) and pretend_gpu.waits.total()
    return training.weights(), waits


@pytest.mark.slow
@pytest.mark.skipif(bool(why_unavailable("pretend")), reason="no mock GPU")
def test_gpu_gives_the_weights_of_the_cpu_without_waiting():
    settings = {"rare": STREAM | {"compression": "fp32"}, "whole": dict(overlap=1, compression="fp32"), "int2": STREAM}
    cases = {name: partial(on_device, options) for name, options in settings.items()}
    cpu, gpu = Results("cpu", cases, 4), Results("pretend", cases, 4)
    for name in cases:
        for (expected, _), (weights, waits) in zip(cpu[name], gpu[name]):
            assert (weights - expected).norm() < (0.02 if name == "int2" else 1e-4) * expected.norm() and not waits


def test_configuration_of_version_0_9_had_the_plain_mean_at_short_intervals():
    cfg = Config(train=TrainConfig(strategy="gossip", sync_every=3, overlap=2))
    assert (cfg.train.outer_lr, cfg.train.outer_momentum, cfg.train.correct_noise) == (None, None, True)
    former = cfg.with_former_defaults().train
    assert (former.outer_lr, former.outer_momentum, former.correct_noise) == (1, 0, False)
