"""Recorded patterns equal planned ones, count the bytes that were sent, and survive a checkpoint."""

import io
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from torch import nn

from rscd_nb.algorithms.gossip import Gossip
from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.algorithms.update_rule import UpdateRule
from rscd_nb.clock.cluster import NO_STRAGGLER, Link, Machines, Straggler
from rscd_nb.clock.pattern import to_plain
from rscd_nb.clock.plans import counted_bits, plan
from rscd_nb.clock.recorder import Recorder
from rscd_nb.clock.replay import replay
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import World, process_group

STEPS, PARAMETERS = 24, 3 * 8 * 8 * 128 + 3 * 128 * 128 + 2 * 128


class Signs(UpdateRule):
    def step(self, x, g):
        return x - self.lr * sum(2.0 * theirs - 1 for theirs in self.exchange(g > 0).values())


class TwoGradients(UpdateRule):
    def step(self, x, g):
        mixed = self.start_mix(x)
        return self.update(x, self.gradient(x + 0.01 * g)) + mixed.wait() - x


class Unequal(UpdateRule):
    def step(self, x, g):
        self.start_average(x[:3])  # never waited for
        self.exchange({j: x[: self.rank * j].half() for j in self.out_neighbors})
        return self.update(x, self.average(g) if self.steps % 3 == 0 else g)


class EveryThirdStep(Gossip):
    def is_due(self, bucket):
        return bucket.steps % 3 == 0


@contextmanager
def simulation(**keys):
    shared = dict(simulate=4, crop=8, val_crop=8, batch_size=16, device="cpu", sync_epochs=0, lr=1e-3)
    torch.manual_seed(0)
    layers = [nn.Linear(3 * 8 * 8, 128, bias=False), nn.BatchNorm1d(128)]
    model = nn.Sequential(nn.Flatten(), *layers, *(nn.Linear(128, 128, bias=False) for _ in range(3)))
    with process_group(World.from_env("cpu")) as world:
        yield make_workers(model, TrainConfig(**shared | keys), 10, world)


def train(parallel, until=STEPS, validate_every=None):
    size = parallel.cfg.batch_size
    while parallel.steps < until:
        images = torch.randn(size, 3, 8, 8, generator=torch.Generator().manual_seed(parallel.steps))
        parallel.train_batch(images, torch.arange(size))
        if validate_every and parallel.steps % validate_every == 0:
            parallel.averaged()


def record(validate_every=None, **keys):
    with simulation(**keys) as parallel:
        recorder = Recorder(parallel)
        train(parallel, validate_every=validate_every)
        return recorder, recorder.pattern(), parallel.bytes_sent


def seconds(pattern, per_node=1, bandwidth=2e6, straggler=NO_STRAGGLER):
    machines = Machines(0.1, pattern.workers, per_node, Link(0.005, bandwidth))
    return replay(pattern.ending_with([]), machines, straggler)[-1]


GOSSIP, DILOCO, MACHINES = (
    dict(strategy="gossip"),
    dict(strategy="diloco"),
    dict(between="machines", workers_per_node=2),
)
BUILT_IN = {
    "gossip": GOSSIP,
    "two bits": GOSSIP | dict(wire="int2", order="atc"),
    "two rounds": GOSSIP | dict(wire="int4", order="atc", rounds_per_step=2),
    "three workers": GOSSIP | dict(topology="ring", simulate=3, batch_size=12, order="atc", rounds_per_step=2),
    "sums": GOSSIP | dict(topology="complete"),
    "gathers": GOSSIP | dict(topology="complete", wire="int8"),
    "low rank": GOSSIP | dict(wire="lowrank"),
    "shared moment": GOSSIP | dict(wire="int4", second_moment="shared"),
    "every third step": GOSSIP | dict(sync_every=3, sync_epochs=0.6, order="atc"),
    "gradients first": GOSSIP | dict(full_sync_steps=5),
    "accumulation": GOSSIP | dict(sync_every=2, accumulate=2),
    "machines": GOSSIP | MACHINES | dict(wire="int8", sync_bn="corrected"),
    "stream": GOSSIP | dict(wire="int4", sync_every=4, overlap=2),
    "stream with one interval": GOSSIP | dict(wire="int4", sync_every=4, overlap=2, outer_lr=1.0),
    "sparse stream": GOSSIP | dict(wire="sparse", sync_every=2),
    "DiLoCo": DILOCO | MACHINES | dict(sync_every=4),
    "Streaming DiLoCo": DILOCO | dict(wire="int4", sync_every=6, fragments=3, overlap=2),
    "reduce-scatter": DILOCO | dict(wire="int2", sync_every=3, exchange="reduce-scatter"),
    "overlapped all-gather": DILOCO
    | dict(wire="int4", sync_every=6, fragments=2, overlap=4, exchange="reduce-scatter"),
    "SparseLoCo": DILOCO | dict(wire="topk", sync_every=2),
    "D-PSGD": GOSSIP | dict(topology="static-ring"),
    "blocking D-PSGD": GOSSIP | dict(topology="star", order="atc"),
    "qgm": dict(strategy="qgm", optimizer="sgd"),
    "exact diffusion": dict(strategy="exact-diffusion", topology="static-ring"),
    "gradient tracking": dict(strategy="gradient-tracking"),
    "push-sum": dict(strategy="push-sum", topology="directed-exp"),
    "RelaySGD": dict(strategy="relay-sgd", topology="binary-tree"),
    "NoLoCo": dict(strategy="noloco", sync_every=4),
    "quantized NoLoCo": dict(strategy="noloco", sync_every=4, wire="int2"),
    "eager DiLoCo": dict(strategy="eager-diloco", sync_every=3),
    "streamed eager DiLoCo": dict(strategy="eager-diloco", sync_every=4, fragments=2),
    "quantized eager DiLoCo": dict(strategy="eager-diloco", sync_every=3, wire="int4"),
}


@pytest.mark.slow
@pytest.mark.parametrize("keys", BUILT_IN.values(), ids=BUILT_IN)
def test_older_records_get_the_time_of_the_recording(keys):
    recorder, pattern, sent = record(**keys)
    planned = plan(recorder.job, STEPS, counted_bits(recorder.job, STEPS, sent))
    for conditions in (dict(), dict(bandwidth=2e5), dict(straggler=Straggler(factor=3))):
        expected = seconds(pattern, recorder.job.per_node, **conditions)
        assert seconds(planned, recorder.job.per_node, **conditions) == pytest.approx(expected, rel=0.04)


@pytest.mark.parametrize(
    "keys",
    [
        BUILT_IN["two rounds"],
        BUILT_IN["gathers"],
        BUILT_IN["reduce-scatter"],
        BUILT_IN["shared moment"],
        BUILT_IN["stream"],
        BUILT_IN["gradients first"],
        BUILT_IN["quantized eager DiLoCo"],
        dict(strategy="decent-dp"),
        dict(wire="bf16"),
        dict(wire="lowrank", sync_epochs=1),
        dict(sync_every=4, sync_epochs=1),
        dict(strategy=f"{__file__}:EveryThirdStep"),
        dict(strategy=f"{__file__}:Unequal", topology="directed-exp"),
    ],
    ids=str,
)
def test_pattern_has_the_counted_bytes(keys):
    _, pattern, sent = record(**keys)
    assert np.mean([pattern.bytes_from(rank) for rank in range(4)]) == pytest.approx(sent, rel=1e-3)


def test_a_sign_is_one_bit():
    _, pattern, sent = record(strategy=f"{__file__}:Signs")
    assert pattern.bytes_from(0) == sent == STEPS * PARAMETERS / 8


def test_quantized_values_count_with_their_scales():
    sent = record(**BUILT_IN["quantized eager DiLoCo"])[2]
    assert sent == STEPS / 3 * 3 * PARAMETERS * 4.125 / 8  # exchanges, and peers


def test_message_in_flight_overlaps_the_steps_until_its_wait():
    _, pattern, sent = record(**BUILT_IN["eager DiLoCo"])

    def duration(transfer):  # of each of the eight exchanges, which are 0.3 s apart
        return replay(pattern.ending_with([]), Machines(0.1, 4, 1, Link(0, sent / 8 / transfer)))[-1]

    assert duration(0.25) == pytest.approx(STEPS * 0.1 + 0.25)
    assert duration(0.5) == pytest.approx(0.3 + 8 * 0.5)


def test_second_gradient_takes_time_and_hides_a_message():
    _, pattern, _ = record(strategy=f"{__file__}:TwoGradients")
    assert seconds(pattern, bandwidth=4 * PARAMETERS / 0.05) == pytest.approx(STEPS * 0.2)
    assert seconds(pattern, bandwidth=4 * PARAMETERS / 0.29) == pytest.approx(STEPS * (0.1 + 0.3))


def test_batchnorm_of_all_workers_pays_the_latency():
    plain, synchronized = (seconds(record(sync_bn=sync_bn)[1], bandwidth=1e12) for sync_bn in (None, "all"))
    assert synchronized - plain == pytest.approx(STEPS * 2 * 6 * 2 * 0.005, rel=0.01)  # passes, hops, and requests


def test_exchange_that_a_validation_mixes_is_waited_for():
    keys = DILOCO | dict(sync_every=4)
    assert seconds(record(validate_every=4, **keys)[1]) == pytest.approx(seconds(record(**keys)[1]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["shared moment", "stream", "Streaming DiLoCo", "overlapped all-gather", "two bits", "push-sum", "eager DiLoCo"],
)
@pytest.mark.parametrize("stop", [5, 8])
def test_resumed_run_has_the_same_pattern(name, stop):
    with simulation(**BUILT_IN[name]) as parallel:
        recorder = Recorder(parallel)
        train(parallel, stop, validate_every=8)
        torch.save([parallel.state_dict(), recorder.state_dict()], saved := io.BytesIO())
    with simulation(**BUILT_IN[name]) as parallel:
        workers, communication = torch.load(io.BytesIO(saved.getvalue()), weights_only=True)
        parallel.load_state_dict(workers)
        (recorder := Recorder(parallel)).load_state_dict(communication)
        train(parallel, validate_every=8)
        resumed = recorder.pattern()
    assert to_plain(resumed) == to_plain(record(8, **BUILT_IN[name])[1])


def test_steps_before_an_older_checkpoint_leave_no_pattern():
    with simulation(**BUILT_IN["stream"]) as parallel:
        train(parallel, 3)
        recorder = Recorder(parallel)
        train(parallel, 6)
        assert recorder.pattern() is None


@pytest.mark.parametrize("name", ["two rounds", "stream", "push-sum"])
def test_recording_changes_no_weight(name):
    weights = []
    for observe in (Recorder, id):
        with simulation(**BUILT_IN[name]) as parallel:
            observe(parallel)
            train(parallel, 6)
            weights.append(nn.utils.parameters_to_vector(p for model in parallel.models for p in model.parameters()))
    assert torch.equal(*weights)
