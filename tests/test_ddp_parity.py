"""What scripts expect of DDP: loss scaling, ignored tensors, sharded optimizers, evaluation and resuming."""

import io
import os
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from fastcore.test import test_eq as check_equal
from fastcore.test import test_fail as fails
from gloo_workers import on_workers
from loguru import logger
from torch import Tensor, nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import LBFGS, SGD, Adamax, AdamW, Optimizer

from rscd_nb import GossipDataParallel, parallelize
from rscd_nb.base.methods import METHODS
from rscd_nb.distributed.comm.gradient_ranges import GradientRanges
from rscd_nb.distributed.comm.process_group import gather
from rscd_nb.distributed.replica.options import method_for_script

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # there may be more workers than GPUs

WRAPPERS = [name for name in METHODS if not method_for_script(name).keeps_one_model]


def net(*more: nn.Module, seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(40, 40), *more, nn.Tanh(), nn.Linear(40, 1))


def wrap(module: nn.Module, method: str = "gossip", **options) -> nn.Module:
    """A model that exchanges within the few steps of a test."""
    often = {"sync_every": 2} if method in ("local-sgd", "diloco") else {}
    return parallelize(module, method, **often | options)


def loss_of(model: Callable, step: int, rank: int | None = None) -> Tensor:
    rank = dist.get_rank() if rank is None else rank
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(10 * step + rank))
    return (model(x) - x[:, :1]).square().mean()


def train(model: nn.Module, optimizer: Optimizer, steps: Iterable[int]) -> None:
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()


def state_of(model: nn.Module) -> Tensor:
    return torch.cat([t.flatten().float() for t in model.state_dict().values()])


def are_equal(mine: Tensor) -> bool:
    return torch.equal(*gather(mine.detach().clone()))


@contextmanager
def logged() -> Generator[list[str]]:
    handler = logger.add((lines := []).append, level="WARNING", format="{message}")
    yield lines
    logger.remove(handler)


def scaled(model: nn.Module, optimizer: Optimizer, overflows: Iterable[int], **settings) -> Tensor:
    scaler = torch.amp.GradScaler("cpu", **settings)
    for step in range(10):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, step) * (torch.inf if step in overflows and dist.get_rank() else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    return state_of(model)


@pytest.mark.slow
@on_workers(2)
def test_loss_scaling():
    """Scales are powers of two, so in 32 bits they change no bit of a gradient.

    A run whose scale grows ends with the weights of one at another scale that never does. With one model for all
    ranks, these are also the weights of a run without a scaler and without the two batches that overflow."""
    for method, fused in product(METHODS, (False, True)):
        models = [wrap(net(), method) for _ in range(3)]
        first, second, third = ((model, AdamW(model.parameters(), 0.01, fused=fused)) for model in models)
        growing = scaled(*first, (5, 6), growth_interval=2)
        assert growing.isfinite().all() and torch.equal(growing, scaled(*second, (5, 6), init_scale=4.0)), method
        if method not in WRAPPERS:
            train(*third, (0, 1, 2, 3, 4, 7, 8, 9))
            assert torch.equal(growing, state_of(third[0])), method


@on_workers(2)
def test_powersgd_recovers():
    """From an overflow that the script skips, also in the first compressed step, and from a zero gradient."""
    for rank, step, factor in product((1, 8), (2, 4), (torch.nan, 0.0)):
        model = wrap(net(), "powersgd", compression_rank=rank)
        for k in range(step + 3):
            model.zero_grad()
            (loss_of(model, k) * (factor if k == step else 1)).backward()
        gradient = model.module[0].weight.grad
        assert gradient.isfinite().all() and gradient.any(), (rank, step, factor)


@pytest.mark.slow
@on_workers(2)
def test_one_scale_for_averaged_gradients():
    """With gossip each rank has its own overflows. After a fallback, all continue at one scale."""
    model = wrap(net())
    optimizer = AdamW(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(10):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, step) * (torch.inf if (step, dist.get_rank()) == (0, 1) else 1)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_value_(model.parameters(), 0.01)
        scaler.step(optimizer)
        scaler.update()
    assert model.monitor.gradients.are_averaged and are_equal(state_of(model))
    check_equal(gather(scaler.get_scale()), [2.0**16] * 2)


@on_workers(2)
def test_early_overflows():
    """Overflows in the first steps are usual, and no reason to fall back."""
    model = wrap(net())
    scaled(model, AdamW(model.parameters(), 0.01), range(5))
    assert not model.monitor.gradients.are_averaged


@on_workers(2)
def test_quantized_gradients():
    """The fallback averages gradients in four bits, or in a finer format that was chosen. In 32 bits it is DDP."""
    GradientRanges.allows_long_calibration = False  # it would outlast these eight steps
    torch.manual_seed(0)
    start = net(nn.Linear(40, 400), nn.Linear(400, 40))
    train(ddp := wrap(deepcopy(start), "ddp"), Adamax(ddp.parameters(), 0.01), range(8))
    in_fp32 = 8 * sum(p.nbytes for p in ddp.parameters())
    for chosen, used, share in (("int2", "int4", 1 / 8), ("int8", "int8", 1 / 4), ("fp32", "fp32", 1)):
        model = wrap(deepcopy(start), compression=chosen)
        with logged() as lines:
            train(model, Adamax(model.parameters(), 0.01), range(8))
        share = (7 * share + max(share, 1 / 2)) / 8  # the first of the quantized steps is in bf16
        assert are_equal(state_of(model)) and share <= model.bytes_sent / in_fp32 <= 1.1 * share, model.bytes_sent
        reason = "gossip has no noise correction for torch's Adamax"
        check_equal(lines, [] if dist.get_rank() else [f"falling back to All-Reduce with {used} gradients: {reason}\n"])
        distance = (state_of(model) - state_of(ddp)).norm() / (state_of(start) - state_of(ddp)).norm()
        assert distance < 0.5, (used, distance)  # Adamax magnifies the rounding of small gradients
    assert torch.equal(state_of(model), state_of(ddp))


@on_workers(2)
def test_exact_gradients():
    """LBFGS gets exact gradients, also after another optimizer, and sparse gradients stay exact."""
    for first_steps in (0, 3):
        model = wrap(net())
        train(model, Adamax(model.parameters(), 0.01), range(first_steps))
        optimizer = LBFGS(model.parameters(), 0.1, max_iter=2)
        optimizer.step(lambda m=model: m.zero_grad() or loss_of(m, 0).backward() or 1.0)
        assert model.monitor.gradients.compression == "fp32" and are_equal(state_of(model))
    found = []
    for method in ("ddp", "gossip"):
        torch.manual_seed(0)
        model = wrap(nn.Embedding(10, 4, sparse=True), method)
        optimizer = torch.optim.SparseAdam(model.parameters(), 0.1)
        for step in range(4):
            optimizer.zero_grad()
            model(torch.tensor([step, 9 - dist.get_rank()])).square().sum().backward()
            optimizer.step()
        found.append(state_of(model))
    torch.testing.assert_close(*found)


def resumed(saved: list, *without: str) -> nn.Module:
    """A model with Adamax after steps 5 to 19."""
    weights, moments, gossip = deepcopy(saved)
    gossip["gradients"] = {key: value for key, value in gossip["gradients"].items() if key not in without}
    if without:
        del gossip["format_version"]
    model = wrap(net(seed=1))
    optimizer = Adamax(model.parameters(), 0.01)
    model.load_gossip_state_dict(gossip)
    model.load_gossip_state_dict(model.gossip_state_dict())  # saved again before a step
    model.load_state_dict(weights)
    if moments:
        optimizer.load_state_dict(moments)
    train(model, optimizer, range(5, 20))
    return model


@pytest.mark.slow
@on_workers(2)
def test_resumed_fallback():
    """The error feedback is part of the state, so a resumed run ends with the same bits.

    A state that names no format resumes in 32 bits. One that names no `trusts` and gossips continues to do so,
    whatever the optimizer."""
    train(model := wrap(net()), optimizer := Adamax(model.parameters(), 0.01), range(5))
    torch.save([model.state_dict(), optimizer.state_dict(), model.gossip_state_dict()], file := io.BytesIO())
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    train(model, optimizer, range(5, 20))
    assert torch.equal(state_of(resumed(saved)), state_of(model))
    assert not torch.equal(state_of(resumed(saved, "mean")), state_of(model))
    check_equal(resumed(saved, "mean", "compression", "trusts").monitor.gradients.compression, "fp32")
    train(model := wrap(net()), AdamW(model.parameters(), 0.01), range(5))
    saved = [model.state_dict(), None, model.gossip_state_dict()]
    assert resumed(saved).monitor.gradients.are_averaged and not resumed(saved, "trusts").monitor.gradients.are_averaged


@on_workers(2)
def test_when_to_fall_back():
    """An optimizer made after the first backward pass gossips, and updates by hand end with one model.

    Parts of a model that take turns fall back, unless `correct_noise=False`."""
    model = wrap(net())
    with logged() as lines:
        loss_of(model, 0).backward()
        train(model, AdamW(model.parameters(), 0.01), range(8))
    assert not lines and not model.monitor.gradients.are_averaged
    model = wrap(net())
    idle = SGD(model.parameters())
    for step in range(8):
        idle.zero_grad()
        loss_of(model, step).backward()
        for p in model.parameters():
            p.data -= 0.01 * p.grad
    assert are_equal(state_of(model))
    for correct_noise in (True, False):
        model = wrap(nn.ModuleList([net(), net()]), correct_noise=correct_noise)
        model.module.forward = model.module[dist.get_rank()].forward
        train(model, AdamW(model.parameters(), 0.01), range(4))
        check_equal(model.monitor.gradients.are_averaged, correct_noise)


class Shard(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2 + dist.get_rank()))
        self.register_buffer("rank", torch.tensor(float(dist.get_rank())))

    def forward(self, x: Tensor) -> Tensor:
        self.weight.grad = torch.ones_like(self.weight) + dist.get_rank()
        return x


@pytest.mark.slow
@on_workers(2)
def test_ignored_tensors():
    """A rank's own shard and buffer change only by its own steps, also after a fallback."""
    rank = dist.get_rank()
    for method, clips in [*product(METHODS, [False]), ("gossip", True)]:
        module = net(shard := Shard())
        nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["1.weight", "1.rank"])
        model, alone = wrap(module, method), Shard()
        optimizer = SGD([*model.parameters(), alone.weight], 0.01, momentum=0.5)
        for step in range(6):
            optimizer.zero_grad()
            alone(loss_of(model, step)).backward()
            if clips:
                nn.utils.clip_grad_value_(module[0].parameters(), 0.01)
            optimizer.step()
            shard.rank += 1
        with torch.no_grad():
            loss_of(model.eval(), 0)
        with model.averaged():
            assert torch.equal(shard.weight, alone.weight) and shard.rank == rank + 6, method
            assert are_equal(module[0].weight), method
        assert method not in WRAPPERS or model.consensus_distance() < 1e-6
        assert not clips or model.monitor.gradients.are_averaged


@pytest.mark.slow
@on_workers(2)
def test_buffers_that_are_not_broadcast():
    for options, expected in (({"broadcast_buffers": False}, [1, 2]), ({"forward_sync_buffers": False}, [1, 1])):
        module = net()
        module.register_buffer("own", torch.tensor(1.0 + dist.get_rank()))
        model = GossipDataParallel(module, **options)
        check_equal(gather(module.own.item()), expected)
        module.own.fill_(dist.get_rank())
        train(model, SGD(model.parameters(), 0.01), range(5))
        with model.averaged():
            check_equal(module.own.item(), dist.get_rank())


@on_workers(2)
def test_equal_weights_are_not_sent():
    """Wrapping does not send frozen weights that all ranks have. It sends one that differs in a single element."""
    torch.manual_seed(0)
    for method in METHODS:
        module = net(nn.Linear(40, 40).requires_grad_(False))
        module[1].bias[7] += dist.get_rank()
        with (
            patch.object(dist, "broadcast", wraps=dist.broadcast) as ours,
            patch.object(dist, "_broadcast_coalesced", wraps=dist._broadcast_coalesced) as torchs,
        ):
            wrap(module, method)
        sent = [call.args[0] for call in ours.mock_calls] + [t for call in torchs.mock_calls for t in call.args[1]]
        assert [t.shape for t in sent] == [(40,)] and are_equal(state_of(module)), method


@pytest.mark.slow
@on_workers(2)
def test_sharded_optimizer():
    """`ZeroRedundancyOptimizer` gets the mean gradient from the first step on, and ends with DDP's weights."""
    found = {}
    for method in ("ddp", *WRAPPERS):
        model = wrap(net(), method, **{} if method == "ddp" else {"compression": "fp32"})
        with logged() as lines:
            train(model, optimizer := ZeroRedundancyOptimizer(model.parameters(), AdamW, lr=0.01), range(6))
        optimizer.consolidate_state_dict()
        found[method] = state_of(model)
        assert torch.equal(found[method], found["ddp"]), method
        assert method == "ddp" or dist.get_rank() or "needs the same gradient on all ranks" in lines[0]


@pytest.mark.slow
@on_workers(2)
def test_loaded_on_one_rank():
    """Before the first step, weights that one rank loads in any way are given to all ranks, frozen ones too."""
    other = net(seed=1)
    for method, source in zip(WRAPPERS, (0, 1, 0, 1)):
        module = net()
        module[0].requires_grad_(False)
        model = wrap(module, method)
        if dist.get_rank() == source == 0:
            module.load_state_dict(other.state_dict())
        elif dist.get_rank() == source:
            for p, loaded in zip(module.parameters(), other.parameters()):
                p.data.copy_(loaded)
        with logged() as lines:
            train(model, SGD(model.parameters(), 0.0), range(3))
        torch.testing.assert_close(state_of(module), state_of(other))
        assert dist.get_rank() or f"rank {source} changed its weights after" in lines[0]


@pytest.mark.slow
@on_workers(2)
def test_loaded_too_late():
    """Later, or if all ranks load different weights, a warning says that they are averaged."""
    model = wrap(net())
    model.module.load_state_dict(net(seed=dist.get_rank() + 1).state_dict())
    optimizer = SGD(model.parameters(), 0.01)
    with logged() as lines:
        train(model, optimizer, range(3))
        model.monitor.edits._was_alone = True  # so that rank 0 waits only a second for the other
        if dist.get_rank() == 0:
            model.module.load_state_dict(net().state_dict())
        train(model, optimizer, range(3))
    assert dist.get_rank() or ("in different ways" in lines[0] and "load it on every rank" in lines[1]), lines


@pytest.mark.slow
@on_workers(2)
def test_evaluation_of_the_module():
    """All ranks get the same loss, however they call the module. It can still be copied, saved and scripted."""
    for method in WRAPPERS:
        module = net(nn.BatchNorm1d(40))
        model = wrap(module, method)
        optimizer = SGD(model.parameters(), 0.1)
        for call, mode in (
            (module, False),
            (module.forward, False),
            (lambda x, m=module: m[0](x), False),
            (module, True),
        ):
            train(model.train(), optimizer, range(5))
            module.train(mode)
            with torch.inference_mode():
                assert are_equal(loss_of(call, 0, rank=0)), method
    train(model, optimizer, range(1))
    if hasattr(torch.jit, "script"):  # torch 2.16 has none
        torch.jit.script(module)
    torch.save(deepcopy(module), io.BytesIO())


@pytest.mark.slow
@on_workers(2)
def test_calls_that_average_nothing():
    """A pass without gradients in every step is part of the training, and changes no bit.

    A checkpoint that all ranks load is evaluated as it is, and one that rank 0 loads is not blended with the others'
    weights."""
    found = []
    for has_teacher in (False, True):
        model = wrap(net())
        optimizer = SGD(model.parameters(), 0.1)
        for step in range(8):
            optimizer.zero_grad()
            for part in range(2):
                with torch.no_grad():
                    loss_of(model.module if has_teacher else net(), step)
                loss_of(model, step + part).backward()
            optimizer.step()
        found.append(state_of(model))
    assert torch.equal(*found)
    for loads in (True, dist.get_rank() == 0):
        model, best = wrap(net(nn.BatchNorm1d(40))), net(nn.BatchNorm1d(40), seed=1)
        train(model, SGD(model.parameters(), 0.1), range(5))
        if loads:
            model.module.load_state_dict(best.state_dict())
        with torch.no_grad():
            loss_of(model.module.eval(), 0)
        assert not loads or torch.equal(state_of(model), state_of(best))


def evaluating(method: str, directly: bool, saved: bytes | None = None) -> tuple[Tensor, dict[int, bytes]]:
    """The weights after 14 steps, and checkpoints on the way."""
    model, checkpoints, first = wrap(net(nn.BatchNorm1d(40)), method), {}, 0
    optimizer = AdamW(model.parameters(), 0.01)
    if saved:
        first, *states = torch.load(io.BytesIO(saved), weights_only=True)
        for load, state in zip(
            (model.load_state_dict, optimizer.load_state_dict, model.load_gossip_state_dict), states
        ):
            load(state)
    for step in range(first + 1, 15):
        with torch.no_grad():
            loss_of((model.module if directly else model).train(), step)  # a teacher
        train(model.train(), optimizer, [step])
        if step % 2 == 0:
            with torch.no_grad():
                loss_of((model.module if directly else model).eval(), 0)
        if step in (5, 8) and not saved:
            torch.save(
                [step, model.state_dict(), optimizer.state_dict(), model.gossip_state_dict()], file := io.BytesIO()
            )
            checkpoints[step] = file.getvalue()
    return nn.utils.parameters_to_vector(model.parameters()), checkpoints


@pytest.mark.slow
@on_workers(2)
def test_exact_resume():
    """The loop has a teacher, and evaluates often. Its result does not depend on where it was saved."""
    for method, directly in [*product(WRAPPERS, [False]), ("gossip", True)]:
        whole, checkpoints = evaluating(method, directly)
        for step, saved in checkpoints.items():
            assert torch.equal(evaluating(method, directly, saved)[0], whole), (method, directly, step)


def interrupted() -> Generator[Tensor]:
    yield torch.randn(8, 40)
    raise KeyboardInterrupt


@pytest.mark.slow
@on_workers(2)
def test_errors_leave_the_model():
    """An error in `averaged()` raises on both ranks, and leaves weights, statistics, modes and hooks as they were."""
    model = wrap(net(norm := nn.BatchNorm1d(40), nn.Dropout()))
    train(model, optimizer := SGD(model.parameters(), 0.1), range(3))
    model.finish_pending()
    before, good = state_of(model), torch.randn(8, 40)
    for batches, expected in (
        ([good, good[:, : 40 - dist.get_rank()]], ("failed on another rank", "cannot be multiplied")[dist.get_rank()]),
        (interrupted(), "KeyboardInterrupt"),
        ([good], "in the block"),
    ):
        try:
            with model.averaged(batches):
                raise ValueError("in the block")
        except BaseException as error:
            assert expected in repr(error), error
        assert torch.equal(state_of(model), before) and all(m.training for m in model.modules())
        assert norm.momentum == 0.1 and not norm._forward_hooks and not norm._forward_pre_hooks
    train(model, optimizer, range(1))


@pytest.mark.slow
@on_workers(2)
def test_store_stays_small():
    """Neither a changing buffer, evaluations, loaded weights nor `averaged()` add keys step by step."""
    module, store, keys = net(), dist.group.WORLD.get_group_store(), []
    module.register_buffer("queue", torch.zeros(100))
    model = wrap(module)
    optimizer = SGD(model.parameters(), 0.01)
    for step in range(1, 61):
        train(model.train(), optimizer, [step])
        if dist.get_rank() == 0:
            module.queue[step] = 1.0
        with torch.no_grad():
            loss_of(model.eval(), 0)
        if step % 4 == 2:
            with model.averaged():
                module.load_state_dict(module.state_dict())
        if step in (36, 60):  # between two comparisons of the loop, at 32 and 64
            dist.barrier()
            keys.append(store.num_keys())
            dist.barrier()
    assert keys[1] <= keys[0] + 1, keys  # "stalled" appears when a rank first waits; a leak would add six or more
    assert module.queue[1:61].all()


@on_workers(2)
def test_wrong_values():
    for method, option, value in (
        ("powersgd", "compression_rank", 0),
        ("ddp-machines", "compression", "nonsense"),
        ("gossip", "sync_every", 2.5),
        ("gossip", "bucket_cap_mb", -1),
        ("gossip", "correct_noise", "no"),
        ("gossip", "timeout", 0),
        ("diloco", "overlap", -1),
        ("diloco", "outer_lr", "high"),
    ):
        fails(partial(wrap, net(), method, **{option: value}), contains=option)


@on_workers(2)
def test_evaluation_without_a_process_group():
    model = wrap(net())
    train(model, SGD(model.parameters(), 0.1), range(5))
    model.consensus_distance()
    dist.destroy_process_group()
    with torch.no_grad():
        assert loss_of(model.module.eval(), 0, rank=0).isfinite()
