"""The outer step that docs/architecture.md adds in one file, and the calls of a streamed step that it lists."""

import re
import runpy
import sys
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from gloo_workers import on_workers
from torch import nn

from rscd_nb import GossipDataParallel
from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.config import TrainConfig
from rscd_nb.core import UserError
from rscd_nb.distributed.comm.process_group import World, process_group

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parent.parent / "docs/architecture.md").read_text()
SIZE = 512  # weights: two blocks in each of two fragments


def block_after(heading: str) -> str:
    return re.findall(r"(?s)```\w*\n(.*?)```", PAGE.partition(f"### {heading}\n")[2])[0]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (path := tmp_path / "heavy_ball.py").write_text(block_after("A new outer step"))
    return path


def start(kind: type, **options: Any) -> tuple[Any, torch.optim.Optimizer]:
    nn.init.zeros_((layer := nn.Linear(SIZE, 1, bias=False)).weight)
    return kind(layer, **options), torch.optim.SGD(layer.parameters(), 1.0)


def train(model: Any, optimizer: torch.optim.Optimizer, steps: int) -> torch.Tensor:
    """The weights after steps that each add 1 to them on rank 0, and 3 on rank 1."""
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full((1, SIZE), -1.0 - 2 * dist.get_rank())).sum().backward()
        optimizer.step()
    model.finish_pending()
    return model.module.weight.detach().flatten().clone()


@on_workers(2)
def test_script_streams_with_it_and_resumes(file):
    kind, options = runpy.run_path(str(file))["HeavyBallStream"], {"sync_every": 2, "correct_noise": False}
    weights = train(*start(kind, **options, overlap=0, compression="fp32"), 4)
    assert weights[SIZE // 2 :].unique().tolist() == [4 + (0.5 * 4 + 4)]  # two exchanges, of a mean change of 4

    train(*(first := start(kind, **options, overlap=1)), 5)
    second = start(kind, **options, overlap=1)
    second[0].load_state_dict(first[0].state_dict())
    second[0].load_gossip_state_dict(first[0].gossip_state_dict())
    assert torch.equal(train(*first, 5), train(*second, 5))
    assert type(deepcopy(first[0]).engine.outer_step).__name__ == "HeavyBall"
    with pytest.raises(UserError, match="saved with outer_step HeavyBall, not built-in"):
        start(GossipDataParallel, **options, overlap=1)[0].load_gossip_state_dict(first[0].gossip_state_dict())

    for refused, said in (({}, "no anchor"), ({"compression": "sparse"}, "its own outer step")):
        with pytest.raises(UserError, match=said):
            start(kind, **refused)
    train(*(sparse := start(GossipDataParallel, **options, compression="sparse")), 2)
    with pytest.raises(UserError, match="saved with compression sparse"):
        start(kind, **options, overlap=1)[0].load_gossip_state_dict(sparse[0].gossip_state_dict())


def test_configured_run_takes_it(file):
    """Its first outer step goes to the plain mean, as that of local SGD does, and its second goes further."""
    ends = []
    with process_group(World.from_env("cpu")) as world:
        for keys in ({"strategy": f"{file}:HeavyBallDiLoCo"}, {"outer_lr": 1.0, "outer_momentum": 0.0}):
            torch.manual_seed(0)
            cfg = TrainConfig(**{"strategy": "diloco"} | keys, sync_every=2, simulate=2, crop=8, batch_size=8)
            parallel = make_workers(nn.Sequential(nn.Flatten(), nn.Linear(192, 4)), cfg, 4, world)
            for step in range(1, 5):
                parallel.train_batch(torch.randn(8, 3, 8, 8), torch.arange(8) % 4)
                if step % 2 == 0:
                    parallel.finish_pending()
                    ends.append(nn.utils.parameters_to_vector(parallel.models[0].parameters()).detach())
            parallel.close()
    assert torch.equal(ends[0], ends[2]) and not torch.equal(ends[1], ends[3])


@on_workers(2)
def test_page_lists_the_calls_of_a_streamed_step():
    listed = re.findall(r"(?m)^ *([A-Z]\w+\.\w+|encode_fragment)", block_after("One streamed step"))
    model, optimizer = start(GossipDataParallel, sync_every="auto")
    called = []
    sys.setprofile(lambda frame, event, _: event == "call" and called.append(frame.f_code.co_qualname))
    train(model, optimizer, 8)
    sys.setprofile(None)
    remaining = iter(called)
    assert len(listed) > 20 and [name for name in listed if name not in remaining] == []
