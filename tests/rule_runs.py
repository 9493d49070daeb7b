"""Seeded draws of update rules, graphs and stopping points, and a small training for them."""

import io
from collections import deque
from functools import partial
from unittest.mock import patch

import networkx as nx
import numpy as np
import pretend_gpu
import pretend_nccl
import torch
import torch.distributed as dist
from torch import nn

from rscd_nb.algorithms.registry import check_strategy
from rscd_nb.algorithms.simulate import make_workers
from rscd_nb.algorithms.update_rule import UpdateRule
from rscd_nb.base.randomness import fork_random_state, seed_all, worker_seed
from rscd_nb.config import TrainConfig
from rscd_nb.core import UserError
from rscd_nb.distributed.comm.devices import set_device
from rscd_nb.distributed.comm.process_group import World
from rscd_nb.training.step_log import worker_means

STEPS, WORKERS = 6, 4


class Everything(UpdateRule):
    """All operations, messages of unequal sizes, random numbers, edits in place, and state that shares memory."""

    requires = ()
    history = []

    def __init__(self, gain=0.0):
        self.gain, self.same_history = gain * torch.rand((), device="cpu").item(), self.history

    def setup(self, x):
        self.memory = torch.zeros_like(x)
        self.layers, self.last = self.views(self.memory), x

    def before_forward(self, x):
        self.mixed = self.start_mix(x)
        self.heads = self.start_exchange({j: x[: self.rank * j].half() for j in self.out_neighbors})
        self.start_average(x[:3])  # never waited for

    def step(self, x, g):
        x -= self.lr * (self.average(g) if len(self.history) % 3 == 0 else g)
        self.same_history.append("step")
        self.layers["0.weight"].add_(1e-3 * torch.rand((), device="cpu").item())
        for j, head in self.heads.wait().items():
            self.memory[: len(head)] += self.gain * self.mixing_weights[j] * head.sign()
        self.log("memory", self.memory.sum())
        self.last = 0.5 * x + 0.3 * self.mixed.wait() + 0.2 * self.last + self.memory
        return self.last


class InFlight(UpdateRule):
    """Quantized messages of all operations, which stay in flight for up to two steps."""

    requires = ()

    def setup(self, x):
        self.queue, self.error = deque(), torch.zeros_like(x)

    def before_forward(self, x):
        self.overwritten = self.start_mix(x[:3])

    def step(self, x, g):
        message = self.quantize(g + self.error, ("int8", "int4", "int2", "bf16")[self.steps % 4])
        self.error += g - message.decode()
        heads = {j: self.quantize(x[: 50 * self.rank * j].double(), "int4") for j in self.out_neighbors}
        self.queue.append([self.start_mix(message), self.start_average(message), self.start_exchange(heads)])
        if len(self.queue) > 1 + self.rank % 2:
            mixed, mean, heads = (handle.wait() for handle in self.queue.popleft())
            x = x - self.lr * (mixed + mean) + 1e-4 * sum(head.sum() for head in heads.values())
        return x


def random_graph(n, per_node, seed=0):
    rng = np.random.default_rng(seed)
    tree = nx.random_labeled_tree(n, seed=seed)
    directed = nx.compose(nx.cycle_graph(n, nx.DiGraph), nx.gnp_random_graph(n, 0.3, seed, directed=True))
    forms = [tree, nx.compose(tree, nx.gnp_random_graph(n, 0.5, seed)), directed]
    forms += [[nx.compose(nx.create_empty_copy(g), type(g)([edge])) for edge in g.edges] for g in (tree, directed)]
    forms += [0.5 * np.eye(n) + 0.3 * np.roll(np.eye(n), 1, 0) + 0.2 * rng.permutation(np.eye(n))]
    return forms[seed % len(forms)]


RULES = ("gossip", "qgm", "gradient-tracking", "exact-diffusion", "push-sum", "relay-sgd", f"{__file__}:Everything")
RULES += ("noloco", "eager-diloco", "eager-diloco", f"{__file__}:InFlight", "overlapped-diloco")
SUMMED = (RULES[6], "eager-diloco")  # an all-reduce adds in its own order
GRAPHS = ("static-ring", "torus", "star", "binary-tree", "directed-exp", *[f"{__file__}:random_graph"] * 10)


def draw(seed):
    """Training keys that pass the checks, and a step to stop at."""
    rng, rule = np.random.default_rng(seed), RULES[seed % len(RULES)]
    choices = dict(optimizer=("sgd", "adamw"), order=("awc", "atc"), accumulate=(1, 2), clip_norm=(None, 0.5))
    choices["topology"] = GRAPHS + ("one-peer-exp", "complete") * (rule != "gossip")
    if rule in ("noloco", "eager-diloco", "overlapped-diloco"):
        choices |= dict(sync_every=(2,), wire=("fp32",) if seed % 2 else ("int4", "int2"))
    for _ in range(1000):
        keys = {key: values[rng.integers(len(values))] for key, values in choices.items()}
        keys |= dict(strategy=rule, params={"seed": int(rng.integers(1000)), "gain": 0.01})
        try:
            check_strategy(TrainConfig(**keys), WORKERS, WORKERS)
            return keys, int(rng.integers(keys.get("sync_every", 1), STEPS))
        except UserError:
            continue
    raise AssertionError(f"no graph suits {rule}")


def build(keys, device):
    set_device(device)
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    hidden = [nn.Conv2d(4, 4, 3, padding=1)] if keys.get("optimizer") == "muon" else []
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Tanh(), *hidden, nn.Flatten(), nn.Linear(144, 3))
    cfg = TrainConfig(lr=0.02, crop=8, simulate=WORKERS * (size == 1)).model_copy(update=keys)
    seed_all(worker_seed(cfg.seed, rank))
    return make_workers(model.to(memory_format=torch.channels_last), cfg, 2, World(rank, size, rank, size, device))


def batch(step, device):
    rng = torch.Generator().manual_seed(step)
    whole = torch.randn(4 * WORKERS, 3, 8, 8, generator=rng), torch.randint(3, (4 * WORKERS,), generator=rng)
    return [t.chunk(dist.get_world_size())[dist.get_rank()].to(device) for t in whole]


def resumed(parallel, keys, device):
    torch.save(parallel.state_dict(), file := io.BytesIO())
    parallel.close()
    with fork_random_state():
        parallel = build(keys, device)
    parallel.load_state_dict(torch.load(io.BytesIO(file.getvalue()), "cpu", weights_only=True))
    return parallel


def train(keys, stop, device):
    """In one process, the workers are simulated. `sent` is what torch.distributed was given."""
    parallel, sent, waits, first = build(keys, device), 0, 0, len(pretend_nccl.launches)
    for step in range(STEPS):
        parallel = resumed(parallel, keys, device) if step == stop else parallel
        inputs, before = batch(step, device), sum(pretend_gpu.waits.values())
        with (
            patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as p2p,
            patch.object(dist, "all_reduce", wraps=dist.all_reduce) as reduce,
            patch.object(dist, "all_gather", wraps=dist.all_gather) as gather,
        ):
            parallel.train_batch(*inputs)
        waits += sum(pretend_gpu.waits.values()) - before
        sent += sum(op.tensor.nbytes for call in p2p.call_args_list for op in call.args[0] if op.op is dist.isend)
        sent += sum(call.args[0].nbytes * 2 * (WORKERS - 1) / WORKERS for call in reduce.call_args_list)
        sent += sum(call.args[1].nbytes * (WORKERS - 1) for call in gather.call_args_list)
    metrics = worker_means(parallel)
    parallel.close()
    weights = torch.stack([torch.cat([p.detach().cpu().flatten() for p in m.parameters()]) for m in parallel.models])
    return dict(weights=weights, metrics=metrics, sent=sent, waits=waits, launches=pretend_nccl.launches[first:])


def cases_of(draws):
    """For `Results`: each training in one piece, and resumed."""
    whole = {str(name): partial(train, keys, None) for name, (keys, _) in draws.items()}
    return whole | {f"{name} resumed": partial(train, keys, stop) for name, (keys, stop) in draws.items()}


def weights_of(results):
    return torch.cat([result["weights"] for result in results])


def assert_agree(name, real, simulated, atol=0.0):
    for results in (real, simulated):
        assert torch.equal(weights_of(results[name]), weights_of(results[f"{name} resumed"])), "resuming differs"
        assert results[name][0]["metrics"] == results[f"{name} resumed"][0]["metrics"]
    torch.testing.assert_close(weights_of(real[name]), weights_of(simulated[name]), atol=atol, rtol=0)
    torch.testing.assert_close(real[name][0]["metrics"], simulated[name][0]["metrics"], atol=1e-5, rtol=0)
