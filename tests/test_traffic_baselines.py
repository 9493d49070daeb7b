"""The strategies that only the comparison at equal traffic has."""

import runpy
from pathlib import Path

import pytest
import torch
from torch import nn

from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.algorithms.toy_problems import Quadratics, iterates
from rscd_nb.config import TrainConfig
from rscd_nb.distributed.comm.process_group import World, process_group

pytestmark = pytest.mark.slow

STUDY = Path(__file__).parents[1] / "config/study"
RULE = runpy.run_path(str(STUDY / "overlapped_diloco.py"))["OverlappedDiLoCo"]
KEYS = dict(sync_every=4, lr=0.01, outer_lr=0.7, outer_momentum=0.6)


@pytest.mark.parametrize("overlap", [2, 3])
@pytest.mark.parametrize("merge", ["after", "before", "sent"])
def test_overlapped_diloco_equals_a_plain_loop(merge, overlap):
    problem, alpha, steps = Quadratics(3, dim=12), 0.25, 14
    x, shared, sent = problem.start, [torch.zeros(3).double() for _ in range(4)], []
    outer = [torch.optim.SGD([fragment], lr=0.7, momentum=0.6, nesterov=True) for fragment in shared]
    for step in range(steps):
        before, x = x, x - 0.01 * problem.curvatures * (x - problem.minima)
        if (left := step - overlap) >= 0:
            k = left % 4
            at = slice(3 * k, 3 * k + 3)
            shared[k].grad = shared[k] - sent[left][:, at].mean(0)
            outer[k].step()
            own = {"after": x, "before": before, "sent": sent[left]}[merge][:, at]
            x[:, at] = alpha * own + (1 - alpha) * shared[k] + (x[:, at] - own)
        sent.append(x.clone())
    keys = KEYS | dict(overlap=overlap, params={"alpha": alpha, "merge": merge})
    torch.testing.assert_close(iterates(RULE, problem.gradient, problem.start, "complete", steps, **keys)[-1], x)


def test_overlapped_diloco_converges_as_fast_with_two_bits():
    problem, keys = Quadratics(3, dim=1536), KEYS | dict(overlap=3)
    exact, rounded = (problem.errors(RULE, "complete", 150, wire=wire, **keys) for wire in ("fp32", "int2"))
    assert rounded[-1] < 1.1 * exact[-1] < exact[0] / 2


def test_fine_ends_change_only_the_first_and_the_last_shard():
    problem = Quadratics(3, dim=1536)
    coarse, fine = (
        iterates(RULE, problem.gradient, problem.start, "complete", 6, overlap=2, wire="int2", params=params, **KEYS)[
            -1
        ]
        for params in ({}, {"fine_ends": True})
    )
    assert (coarse != fine).view(3, 12, -1).any(2).any(0).nonzero().flatten().tolist() == [0, 11]


def test_a_momentum_that_follows_the_learning_rate_differs_only_once_that_falls():
    problem, rates = Quadratics(3, dim=12), [0.01] * 20 + [0.001] * 20

    class Scheduled(RULE):
        follows_lr: bool = False  # a subclass of a built-in rule declares its own hyperparameters
        lr = property(lambda self: rates[self.steps])

    fixed, following = (
        iterates(Scheduled, problem.gradient, problem.start, "complete", 40, overlap=2, params=params, **KEYS)
        for params in ({}, {"follows_lr": True})
    )
    assert torch.equal(fixed[19], following[19]) and not torch.allclose(fixed[-1], following[-1])


def stream_weights(model, **keys):
    cfg = TrainConfig(simulate=4, batch_size=8, crop=8, wire="int2", sync_every=5, correct_noise=False, **keys)
    torch.manual_seed(0)
    with process_group(World.from_env("cpu")):
        parallel = make_workers(model(), cfg, 30, World.from_env("cpu"))
        for _ in range(30):
            parallel.train_batch(torch.randn(8, 3, 8, 8), torch.randint(4, (8,)))
        with torch.no_grad():
            weights = nn.utils.parameters_to_vector(p.contiguous() for p in parallel.averaged().parameters())
        parallel.close()
    return weights


@pytest.mark.parametrize(
    ("model", "is_equal"),
    [
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(192, 40)), True),
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(192, 64), nn.Linear(64, 4)), False),
    ],
    ids=["one layer", "layers of two sizes"],
)
def test_the_control_differs_from_the_default_only_in_its_intervals(model, is_equal):
    control = stream_weights(model, strategy=f"{STUDY / 'one_interval.py'}:OneInterval", sync_epochs=0)
    assert torch.equal(control, stream_weights(model, strategy="gossip", overlap=2)) == is_equal
